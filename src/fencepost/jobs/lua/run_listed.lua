-- run_listed: make those waiting jobs due that still have the version with which they were listed.
-- KEYS   JobKeys.enqueue…
-- ARGV   jobs…
-- needs: keys, clock, record, position, history, full, version, make_due
-- flags: allow-oom
-- ->     count    Each job is an id and a version. One that was already due keeps its place, and is counted.
local q = enqueue_keys(KEYS)
q.history_size = redis.call('EXISTS', q.history)
local _, now_ms = clock()
allow_writes_when_full(q.counts)
local count = 0
for i = 1, #ARGV, 2 do
  local id = ARGV[i]
  local record = redis.call('HGET', q.bodies, id)
  if job_version(q, id, record) == ARGV[i + 1] then
    if is_delayed(q, id, now_ms) then make_due(q, id, record, now_ms) end
    count = count + 1
  end
end
if count > 0 then wake_worker(q) end
return count
