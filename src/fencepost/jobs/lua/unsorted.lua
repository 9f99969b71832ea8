-- unsorted: find the next page of unsorted jobs. After a limit has changed, first scan the queue for them.
-- KEYS   JobKeys.all…
-- ARGV   worker, version, after, only_due, count, max_bytes
-- needs: keys, clock, record, position, oldest, sweep, debounce, shares, full
-- flags: allow-oom
-- resend: harmless, the scan continues where it is
-- ->     SCANNING           One step of the scan is done.
-- ->     BUSY               Another worker with the same declarations is sorting.
-- ->     PAGE length end    Read up to `length` members of the list, between the entry `after` and `end`.
local worker, version, after, only_due = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local count, max_bytes = tonumber(ARGV[5]), tonumber(ARGV[6])

local q = all_keys(KEYS)
local _, now_ms = clock()
allow_writes_when_full(q.rules)

-- The lease only saves work. Sorting is correct with any number of workers.
local sorter, seen_ms = (redis.call('HGET', q.rules, 'l' .. version) or '- 0'):match('^(%S+) (%d+)$')
if sorter ~= worker and now_ms - seen_ms < 2000 then return {'BUSY'} end
redis.call('HSET', q.rules, 'l' .. version, worker .. ' ' .. digits(now_ms))

-- Returns a number for this server process, or '0' if it is unknown. A ZSCAN cursor is valid in only one process.
local function server_number()
  local info = redis.pcall('INFO', 'server')
  local run_id = type(info) == 'string' and info:match('run_id:(%S+)')
  return run_id and digits(tonumber(redis.sha1hex(run_id):sub(1, 7), 16)) or '0'
end

-- Gives a page of past starts the current period of their limit. A limit without a key counts those of all keys.
local function adopt_starts(cursor, scanned_by)
  local server = server_number()
  if scanned_by ~= server then cursor = '0' end
  local page = redis.call('ZSCAN', q.expiries, cursor, 'MATCH', 'r:*', 'COUNT', 500)
  for i = 1, #page[2], 2 do
    local entry = page[2][i]
    local name, key, start = entry:match('^(r:[^:]*:)(%S*) (%d+)$')
    local keyed, period_ms = (redis.call('HGET', q.rules, name) or ''):match('^r:[^:]*:(%*?):%d+:(%d+)')
    if keyed == '' and key ~= '' then
      release_rate_entry(q, entry)
      entry = name .. ' ' .. start
      redis.call('HINCRBY', q.usage, name, 1)
    end
    if keyed then redis.call('ZADD', q.expiries, digits(math.floor(start / 1000) + period_ms), entry) end
  end
  return page[1] == '0' and 'due ' .. digits(PARKED) .. ' 0' or 'rates ' .. page[1] .. ' ' .. server
end

local function count_below(key, score) return redis.call('ZCOUNT', key, '-inf', '(' .. score) end

-- Returns the due time from which a job must be sorted again, because an unsorted job of its key may be ahead of
-- it. Any ready job may be unsorted, because the ready set is swept last.
local function barrier_ms()
  local first = redis.call('ZRANGEBYLEX', q.waiting, '[u\t1', '(u\n', 'LIMIT', 0, 1)[1]
  return math.min(oldest_ready_ms(q.ready), first and select(2, parse_entry(first:sub(3))) or math.huge)
end

-- Sweeps a page of a set. Ranks change between calls, so the cursor is a score and a rank among its members.
local function sweep_from(name, score, skip)
  local key = q[name]
  local rank = sweep(q, key, count_below(key, score) + skip, key == q.due and barrier_ms())
  score = redis.call('ZRANGE', key, rank, rank, 'WITHSCORES')[2]
  if score and (key == q.ready or score - PARKED < now_ms + 1000) then
    return table.concat({name, score, rank - count_below(key, score)}, ' ')
  end
  -- A poll finds the delayed jobs when they become due.
  return key == q.due and 'ready 0 0' or nil
end

local phase, cursor, skip = (redis.call('HGET', q.rules, 'scan') or ''):match('^(%S+) (%S+) (%d+)$')
local scan = phase == 'rates' and adopt_starts(cursor, skip) or phase and sweep_from(phase, cursor, skip)
if scan then
  redis.call('HSET', q.rules, 'scan', scan)
  return {'SCANNING'}
end
redis.call('HDEL', q.rules, 'scan')
if redis.call('ZREM', q.waiting, unsorted_member('')) == 1 then wake_worker(q) end

local last = only_due == '1' and unsorted_member('', now_ms + 1) or 'u\n'
local first = redis.call('ZRANGEBYLEX', q.waiting, '(u\t' .. after, '(' .. last, 'LIMIT', 0, 1)[1]
if not first and only_due ~= '1' then redis.call('HDEL', q.rules, 'l' .. version) end
return {'PAGE', first and page_length(q, first:sub(20), count, max_bytes) or 0, last}
