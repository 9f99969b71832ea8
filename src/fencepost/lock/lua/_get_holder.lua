
-- Return the fields of the lock's value, `attempt fence since_ms owner`, or nil if it is free.
local function get_holder(lock)
  local held = redis.call('GET', lock)
  if not held then return nil end
  local attempt, fence, since_ms, owner = held:match('^(%S+) (%d+) (%d+) (.*)$')
  if not attempt then error('the lock key holds a value that fencepost did not write') end
  return attempt, fence, since_ms, owner
end
