-- merge: replace one process's report and return the busiest keys. An empty process only reads.
-- KEYS   totals {ns:hotkeys}:n, writes {ns:hotkeys}:w, reports {ns:hotkeys}:r, alive {ns:hotkeys}:a,
--        hot {ns:hotkeys}:h
-- ARGV   process, report, enter, leave, keep_ms, limit
-- needs: now, replace_report, remove_stale, update_hot
-- resend: harmless, a report replaces the previous one of the same process
-- ->     {now_ms, processes, floor, name, calls, writes, since_ms, …}   since_ms is 0 if not hot
local totals, writes, reports, alive, hot = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local process, report = ARGV[1], ARGV[2]
local enter, leave, keep_ms, limit = tonumber(ARGV[3]), tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])

local now_ms, minimum = now(), '(0'
-- If one key was evicted, old reports can no longer be subtracted correctly. Start again.
local existing = redis.call('EXISTS', totals, writes, reports, alive)
if existing > 0 and existing < 4 then redis.call('DEL', totals, writes, reports, alive) end
if process ~= '' then
  redis.call('ZADD', totals, 0, '')
  replace_report(totals, writes, redis.call('HGET', reports, process) or '[0]', report)
  redis.call('HSET', reports, process, report)
  redis.call('ZADD', alive, now_ms, process)
  remove_stale(totals, writes, reports, alive, now_ms - keep_ms)
  update_hot(totals, hot, enter, leave, now_ms, limit)
  minimum = math.max(leave, 1)
  for _, key in ipairs({totals, writes, reports, alive, hot}) do redis.call('PEXPIRE', key, keep_ms * 4) end
end
local reply = {now_ms, redis.call('ZCARD', alive), tonumber(redis.call('HGET', writes, '') or 0)}
-- A merge returns only keys that may be hot. A read returns all.
local top = redis.call('ZREVRANGEBYSCORE', totals, '+inf', minimum, 'WITHSCORES', 'LIMIT', 0, limit)
local names = {}
for i = 1, #top, 2 do names[#names + 1] = top[i] end
if #names == 0 then return reply end
local written, since = redis.call('HMGET', writes, unpack(names)), redis.call('HMGET', hot, unpack(names))
for i, name in ipairs(names) do
  for _, field in ipairs({name, tonumber(top[2 * i]), tonumber(written[i] or 0), tonumber(since[i] or 0)}) do
    reply[#reply + 1] = field
  end
end
return reply
