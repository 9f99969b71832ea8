-- schedule: enqueue the due runs of a schedule and advance its watermark, atomically.
-- KEYS   JobKeys.enqueue and then schedules {ns:jobs:queue}:s…
-- ARGV   schedule, since_ms, upto_ms, poll_ms, remember_ms, keep_ms, history_size, times…
-- needs: keys, clock, record, position, history, add
-- resend: harmless, the watermark already covers the runs
-- ->     EARLY now_ms               upto_ms is in the server's future. Nothing changed.
-- ->     SEEN seen_ms now_ms codes  The previous watermark, and one code per run (id, at_ms, record):
--        H if the watermark covers it, otherwise a code of add.lua.
local schedule, since_ms, upto_ms = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local poll_ms, remember_ms, keep_ms, history_size = tonumber(ARGV[4]), ARGV[5], tonumber(ARGV[6]), tonumber(ARGV[7])

local q, schedules = enqueue_keys(KEYS), KEYS[#KEYS]
q.history_size = history_size
q.adds_scheduled_runs = true
local _, now_ms = clock()
-- No run starts early, even if the clock was set back after the scheduler read it.
if upto_ms > now_ms then return {'EARLY', now_ms} end
-- A new schedule starts now. If the server lost the watermark, use the scheduler's copy.
local seen_ms = tonumber(redis.call('ZSCORE', schedules, schedule) or (since_ms > 0 and since_ms or now_ms))
-- After a rollback to an earlier expression, do not catch up on the time that the other expression covered.
if since_ms == 0 then
  local name = schedule:match('^%S+ ')
  local newer = redis.call('ZRANGEBYSCORE', schedules, digits(seen_ms), '+inf', 'WITHSCORES')
  for i = 1, #newer, 2 do
    if newer[i]:match('^%S+ ') == name then seen_ms = tonumber(newer[i + 1]) end
  end
end
local codes, first_ms = {}, nil
for i = 8, #ARGV, 3 do
  local id, at_ms, record = ARGV[i], ARGV[i + 1], ARGV[i + 2]
  local code, due_ms = 'H', nil
  -- Ids are remembered for a limited time. The watermark also stops a scheduler that paused for longer.
  if tonumber(at_ms) > seen_ms then
    code, _, due_ms = add_one(q, id, at_ms, 'k', remember_ms, record, nil, now_ms)
  end
  codes[#codes + 1] = code
  if due_ms then first_ms = math.min(first_ms or due_ms, due_ms) end
end
redis.call('ZADD', schedules, digits(math.max(seen_ms, upto_ms)), schedule)
redis.call('ZREMRANGEBYSCORE', schedules, '-inf', digits(now_ms - keep_ms))
wake_if_due(q, first_ms, now_ms, poll_ms)
return {'SEEN', seen_ms, now_ms, table.concat(codes)}
