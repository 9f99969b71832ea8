-- needs: waiting
-- A ready job's score is priority * 2^42 + due time, so jobs sort by priority and then by time. A delayed
-- job's score is due time + priority / 16, so promotion does not have to read its record.
local function ready_score(priority, since_ms) return digits(priority * 4398046511104 + since_ms) end
local function position(q, priority, due_ms, now_ms)
  if due_ms <= now_ms then return q.ready, ready_score(priority, due_ms) end
  return q.due, string.format('%.4f', due_ms + priority / 16)
end

-- Puts a job into the ready set, the delayed set or the group of its limits.
local function put(q, id, record, priority, due_ms, now_ms)
  local group = group_of(record, priority)
  if group then return park(q, id, group, priority, due_ms, now_ms) end
  local name, score = position(q, priority, due_ms, now_ms)
  redis.call('ZADD', name, score, id)
end

-- Reverses put().
local function take_out(q, id, record, now_ms)
  -- Read both sets first. Either can fail with WRONGTYPE, and an error does not roll back a script.
  redis.call('ZCARD', q.due)
  redis.call('ZCARD', q.ready)
  unpark(q, id, record, now_ms)
  redis.call('ZREM', q.due, id)
  redis.call('ZREM', q.ready, id)
end

-- Pushes a wake-up token unless one is pending. Workers block on tokens rather than on jobs, so a frozen
-- worker cannot swallow a job.
local function wake_worker(q)
  if redis.call('EXISTS', q.wake) == 0 then redis.call('RPUSH', q.wake, '1') end
end

