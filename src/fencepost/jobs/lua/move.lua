-- move: change the due time of a waiting job.
-- KEYS   JobKeys.enqueue…
-- ARGV   id, when, poll_ms
-- needs: keys, clock, record, position, history, add
-- resend: harmless, the job is moved again
-- ->     MOVED due_ms
-- ->     RUNNING          The job is running. Nothing changed.
-- ->     GONE             The job is finished, dead or unknown.
local id, when, poll_ms = ARGV[1], ARGV[2], tonumber(ARGV[3])

local q = enqueue_keys(KEYS)
q.history_size = redis.call('EXISTS', q.history)
local _, now_ms = clock()
if redis.call('HEXISTS', q.claims, id) == 1 then return {'RUNNING'} end
local record = redis.call('HGET', q.bodies, id)
local is_due, is_ready = redis.call('ZSCORE', q.due, id), redis.call('ZSCORE', q.ready, id)
if not record or not (is_due or is_ready) then return {'GONE'} end
take_out(q, id, record, now_ms)
local _, priority = parse_header(record)
local due_ms = due_time(when, now_ms)
put_last(q, id, record, priority, due_ms, now_ms)
log_event(q, 'V', id, now_ms, digits(due_ms))
wake_if_due(q, due_ms, now_ms, poll_ms)
return {'MOVED', digits(due_ms)}
