-- needs: get_record

-- On a server that evicts nothing, a lock key is missing only if it was deleted on purpose, which
-- frees the lock. A server that hides these fields may evict.
local function may_evict()
  local memory, stats = redis.pcall('INFO', 'memory'), redis.pcall('INFO', 'stats')
  if type(memory) ~= 'string' or type(stats) ~= 'string' then return true end
  return not memory:find('maxmemory_policy:noeviction', 1, true) or stats:find('\nevicted_keys:[1-9]')
end

-- Return the fields of the lock's value, `attempt fence since_ms owner`, and the milliseconds left.
-- Return nil if the lock is free. The record replaces a lock key that was evicted.
local function get_holder(lock, record, now_ms)
  local held, left_ms = redis.call('GET', lock), nil
  if not held then
    local deadline, recorded = get_record(record)
    if deadline <= now_ms or not may_evict() then return nil end
    held, left_ms = recorded, deadline - now_ms
  end
  local attempt, fence, since_ms, owner = held:match('^(%S+) (%d+) (%d+) (.*)$')
  if not attempt then error('the lock key holds a value that fencepost did not write') end
  return attempt, fence, since_ms, owner, left_ms or redis.call('PTTL', lock)
end
