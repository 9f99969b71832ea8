-- release: give held jobs their own due times, or later ones to renew their holds; see holding.py.
-- KEYS   JobKeys.enqueue…
-- ARGV   poll_ms, jobs…
-- needs: keys, clock, record, position, history, add, full
-- flags: allow-oom
-- resend: harmless, a released job no longer has the due time of its hold
-- ->     id…    The jobs that have started or ended. Each job in ARGV is id, held_until_ms, when.
local poll_ms = tonumber(ARGV[1])
local SPILL_MS = 10 -- last_place() moves a job to a later millisecond if its own is full.

local q = enqueue_keys(KEYS)
q.history_size = redis.call('EXISTS', q.history)
local _, now_ms = clock()
allow_writes_when_full(q.counts)
local started = {}
for i = 2, #ARGV, 3 do
  local id, until_ms = ARGV[i], tonumber(ARGV[i + 1])
  local record, score = redis.call('HGET', q.bodies, id), redis.call('ZSCORE', q.due, id)
  local stored_ms = score and math.floor(score % PARKED)
  if not record or not (score or redis.call('ZSCORE', q.ready, id)) then
    started[#started + 1] = id
  elseif score and stored_ms > now_ms and stored_ms >= until_ms and stored_ms <= until_ms + SPILL_MS then
    -- With any other due time, the job has been moved, debounced or retried since.
    local _, priority = parse_header(record)
    local due_ms = math.max(due_time(ARGV[i + 2], now_ms), now_ms)
    take_out(q, id, record, now_ms)
    put_last(q, id, record, priority, due_ms, now_ms)
    log_event(q, 'V', id, now_ms, digits(due_ms))
    wake_if_due(q, due_ms, now_ms, poll_ms)
  end
end
return started
