-- retry_now: make the jobs that wait for a retry due, in one page of the failure counts.
-- KEYS   JobKeys.enqueue…
-- ARGV   cursor, task
-- needs: keys, clock, record, position, history, full
-- flags: allow-oom
-- resend: harmless, a job that is due stays where it is
-- ->     cursor moved    The cursor is 0 after the last page. An empty task selects all tasks.
local cursor, task = ARGV[1], ARGV[2]

local q = enqueue_keys(KEYS)
q.history_size = redis.call('EXISTS', q.history)
local _, now_ms = clock()
allow_writes_when_full(q.counts)
local page = redis.call('HSCAN', q.counts, cursor, 'COUNT', 200)
local moved = 0
for i = 1, #page[2], 2 do
  local id = page[2][i]
  local _, _, _, reason = parse_counts(page[2][i + 1])
  local score = reason ~= 'snoozed' and redis.call('ZSCORE', q.due, id)
  local record = score and score % PARKED >= now_ms + 1 and redis.call('HGET', q.bodies, id)
  if record and (task == '' or task_of(record) == task) then
    local _, priority = parse_header(record)
    take_out(q, id, record, now_ms)
    put_last(q, id, record, priority, now_ms, now_ms)
    log_event(q, 'V', id, now_ms, digits(now_ms))
    moved = moved + 1
  end
end
if moved > 0 then wake_worker(q) end
return {page[1], moved}
