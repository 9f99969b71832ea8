-- replay: requeue dead-lettered jobs and reset their failure counts.
-- KEYS   JobKeys.all…
-- ARGV   jobs…
-- needs: keys, clock, record, position, history, dead_set, task_key
-- resend: harmless, jobs that are not dead are skipped
-- ->     replayed    The number of requeued jobs.

local q = all_keys(KEYS)
q.history_size = redis.call('EXISTS', q.history)
local _, now_ms = clock()
local replayed = 0
for i = 1, #ARGV do
  local id = take_dead(q.dead, ARGV[i])
  if id then
    redis.call('HDEL', q.counts, id)
    local record = redis.call('HGET', q.bodies, id) or ''
    local _, priority, _, window, key = parse_header(record)
    if window ~= '-' then
      key, record = key_of_task(q, record, key, now_ms)
      redis.call('HSET', q.bodies, id, record)
      redis.call('HSETNX', q.unique, key, id)
    end
    put_last(q, id, record, priority, now_ms, now_ms)
    log_event(q, 'N', id, now_ms, digits(now_ms))
    replayed = replayed + 1
  end
end
if replayed > 0 then wake_worker(q) end
return replayed
