-- replay: requeue dead-lettered jobs and reset their failure counts.
-- KEYS   bodies {ns:jobs:queue}:b, due :d, ready :r, counts :m, unique :u, dead :x, wake :t,
--        history :h, waiting :g, open :n, sleeping :z, rules :p
-- ARGV   ids…
-- needs: clock, record, position, history
-- resend: harmless, jobs that are not dead are skipped
-- ->     replayed    The number of requeued jobs.
local bodies, due, ready, counts = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local unique, dead, wake, history = KEYS[5], KEYS[6], KEYS[7], KEYS[8]
local waiting, open, sleeping, rules = KEYS[9], KEYS[10], KEYS[11], KEYS[12]

local q = {bodies = bodies, due = due, ready = ready, counts = counts, wake = wake, history = history,
  history_size = redis.call('EXISTS', history), waiting = waiting, open = open, sleeping = sleeping,
  rules = rules}
local _, now_ms = clock()
local replayed = 0
for i = 1, #ARGV do
  local id = ARGV[i]
  if redis.call('ZREM', dead, id) == 1 then
    redis.call('HDEL', counts, id)
    local record = redis.call('HGET', bodies, id) or ''
    local _, priority, _, window, key = parse_header(record)
    if window ~= '-' then redis.call('HSETNX', unique, key, id) end
    put_last(q, id, record, priority, now_ms, now_ms)
    log_event(q, 'N', id, now_ms, digits(now_ms))
    replayed = replayed + 1
  end
end
if replayed > 0 then wake_worker(q) end
return replayed
