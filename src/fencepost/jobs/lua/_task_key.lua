-- A key belongs to its task. A job stores it as it was sent, unless another task is using it.
-- The job then stores the scoped form, which ends in '~' and a hash of the task's name.
local function scoped_key(record, key) return key:match('^[^~]*') .. '~' .. redis.sha1hex(task_of(record)):sub(1, 12) end

local function is_remembered(q, name, now_ms)
  local until_ms = redis.call('ZSCORE', q.remembered, name)
  return until_ms and tonumber(until_ms) > now_ms
end

-- Returns the form of a record's key that its task must use now, and the record with that form.
local function key_of_task(q, record, key, now_ms)
  local scoped, plain = scoped_key(record, key), key:match('^[^~]*')
  local used = redis.call('HMGET', q.unique, scoped, '~' .. scoped, plain, '~' .. plain)
  local blocked = redis.call('ZMSCORE', q.remembered, 'k' .. scoped, 'k' .. plain)
  local user = used[3] or used[4]
  local other = user and redis.call('HGET', q.bodies, user:match('^%S+'))
  local is_taken = other and task_of(other) ~= task_of(record)
  -- A stored block of the plain form applies to all tasks. With half a millisecond, it is 2.0.0's copy of a scoped one.
  local has_owner = blocked[2] and blocked[2] % 1 > 0
  local form = (used[1] or used[2] or blocked[1] or has_owner or is_taken) and scoped or plain
  if form == key then return key, record end
  local before, after = record:match('^(1 %d+ %d %d+ %S+ )%S+()')
  return form, before .. form .. record:sub(after)
end

