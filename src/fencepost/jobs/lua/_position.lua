-- needs: waiting, unsorted
-- A ready job's score is priority * 2^42 + due time, so jobs sort by priority and then by time. A delayed
-- job's score is due time + priority / 16, so promotion does not have to read its record. A due time has a
-- fraction in steps of 1/128, which orders the jobs of one millisecond. A delayed job stores it divided by 32.
local function position(q, priority, due_ms, now_ms)
  if due_ms < now_ms + 1 then return q.ready, exact(priority * PRIORITY_STEP + due_ms) end
  return q.due, exact(math.floor(due_ms) + priority / 16 + due_ms % 1 / 32)
end

-- Puts a job into the ready set, the delayed set, the group of its limits or the unsorted list.
local function put(q, id, record, priority, due_ms, now_ms)
  if is_unsorted(q, record) then return park_unsorted(q, id, due_ms) end
  local group = group_of(record, priority)
  if group then return park(q, id, group, priority, due_ms, now_ms) end
  local name, score = position(q, priority, due_ms, now_ms)
  redis.call('ZADD', name, score, id)
end

-- Compares bytes, as a sorted set does. Lua's own operators depend on the server's locale.
local function sorts_before(left, right)
  local shared = #right - 4 -- Consecutive ids of one process differ only at their end.
  for i = shared > 0 and left:sub(1, shared) == right:sub(1, shared) and shared or 1, #right do
    local a, b = left:byte(i) or -1, right:byte(i)
    if a ~= b then return a < b end
  end
  return false
end

-- Returns a due time that places a job behind the others of its millisecond, and the time to use as the present.
-- Members with equal scores sort by id, so the fraction grows only when an id is lower than the one before it.
local function last_place(q, id, priority, parked, due_ms, now_ms)
  local key, base, step = q.ready, priority * PRIORITY_STEP, 1 / 128
  if parked then key, base = q.due, PARKED elseif due_ms > now_ms then key, base, step = q.due, priority / 16, 1 / 4096 end
  local wanted, slot = base + due_ms
  local ms = q.last_wanted == wanted and q.last_ms or due_ms
  while true do
    local from = base + ms
    local last = redis.call('ZREVRANGEBYSCORE', key, exact(from + 127 * step), exact(from), 'WITHSCORES', 'LIMIT', 0, 1)
    slot = last[1] and math.floor((last[2] - from) / step) or 0
    if slot < 127 then
      if last[1] and sorts_before(id, last[1]) then slot = slot + 1 end
      break
    end
    ms = ms + 1 -- This millisecond is full.
  end
  q.last_wanted, q.last_ms = wanted, ms
  return ms + slot / 128, due_ms > now_ms and now_ms or math.max(ms, now_ms)
end

-- Like put(), but behind the jobs that are due at the same time, and behind the unsorted jobs that may share its key.
local function put_last(q, id, record, priority, due_ms, now_ms)
  local group = group_of(record, priority)
  due_ms, now_ms = last_place(q, id, priority, group or is_unsorted(q, record), due_ms, now_ms)
  local unsorted = group and first_entry(q, 'u')
  if unsorted and select(2, parse_entry(unsorted)) <= due_ms then return park_unsorted(q, id, due_ms) end
  put(q, id, record, priority, due_ms, now_ms)
end

-- Reverses put(). An entry in the unsorted list remains until a worker reads it.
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

