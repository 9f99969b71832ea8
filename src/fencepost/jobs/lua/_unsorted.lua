-- A job is unsorted if its limits do not come from the declaration that rules its task; see limits.py. The list
-- 'u' holds such jobs for worker/sorter.py. Its entries of priority 0 are running jobs and a scan in progress.

-- Returns the task's name, which is the first element of the record's msgpack array.
local function task_of(record)
  local at = (record:find('\n', 1, true) or 0) + 2
  local kind, high, low = record:byte(at, at + 2)
  if not low then return '' end
  if kind == 217 then return record:sub(at + 2, at + 1 + high) end
  if kind == 218 then return record:sub(at + 3, at + 2 + 256 * high + low) end
  return record:sub(at + 1, at + kind % 32)
end

-- Returns whether a worker of the queue has declared a limit.
local function has_rules(q)
  if not q.stamps then q.stamps, q.has_rules = {}, redis.call('HEXISTS', q.rules, 'limited') == 1 end
  return q.has_rules
end

local function is_unsorted(q, record)
  local has_limits = record:byte(3) == LEADING_ZERO
  if not has_rules(q) and not has_limits then return false end
  local task = task_of(record)
  if not q.stamps[task] then q.stamps[task] = (redis.call('HGET', q.rules, 't' .. task) or ''):match('^%S*') end
  local stamp = has_limits and record:sub(-600):match('\n(v%l*%.%x+)\n[^\n]*$') or '-'
  return q.stamps[task] ~= '' and q.stamps[task] ~= stamp
end

local function unsorted_member(id, due_ms) return 'u\t' .. job_entry(id, due_ms and 1 or 0, due_ms or 0) end

local function park_unsorted(q, id, due_ms)
  redis.call('ZADD', q.due, exact(PARKED + due_ms), id)
  redis.call('ZADD', q.waiting, 0, unsorted_member(id, due_ms))
end
