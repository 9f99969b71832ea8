-- move: change the due time of a waiting job.
-- KEYS   bodies {ns:jobs:queue}:b, due :d, ready :r, claims :e, wake :t, history :h,
--        waiting :g, open :n, sleeping :z, rules :p
-- ARGV   id, when, poll_ms
-- needs: clock, record, position, history, add
-- resend: harmless, the job is moved again
-- ->     MOVED due_ms
-- ->     RUNNING          The job is running. Nothing changed.
-- ->     GONE             The job is finished, dead or unknown.
local bodies, due, ready, claims, wake, history = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local waiting, open, sleeping, rules = KEYS[7], KEYS[8], KEYS[9], KEYS[10]
local id, when, poll_ms = ARGV[1], ARGV[2], tonumber(ARGV[3])

local q = {due = due, ready = ready, wake = wake, history = history, history_size = redis.call('EXISTS', history),
  waiting = waiting, open = open, sleeping = sleeping,
  rules = rules}
local _, now_ms = clock()
if redis.call('HEXISTS', claims, id) == 1 then return {'RUNNING'} end
local record = redis.call('HGET', bodies, id)
local is_due, is_ready = redis.call('ZSCORE', due, id), redis.call('ZSCORE', ready, id)
if not record or not (is_due or is_ready) then return {'GONE'} end
take_out(q, id, record, now_ms)
local _, priority = parse_header(record)
local due_ms = due_time(when, now_ms)
put_last(q, id, record, priority, due_ms, now_ms)
log_event(q, 'V', id, now_ms, digits(due_ms))
wake_if_due(q, due_ms, now_ms, poll_ms)
return {'MOVED', digits(due_ms)}
