-- retry_now: make the jobs that wait for a retry due, in one page of the failure counts.
-- KEYS   JobKeys.enqueue…
-- ARGV   cursor, task
-- needs: keys, clock, record, position, history, full, make_due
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
  local record = reason ~= 'snoozed' and is_delayed(q, id, now_ms) and redis.call('HGET', q.bodies, id)
  if record and (task == '' or task_of(record) == task) then
    make_due(q, id, record, now_ms)
    moved = moved + 1
  end
end
if moved > 0 then wake_worker(q) end
return {page[1], moved}
