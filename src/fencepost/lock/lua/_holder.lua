
-- Who holds the lock: one value says it all, `attempt fence since_ms owner`. Nil if nobody does.
local function holder(lock)
  local held = redis.call('GET', lock)
  if not held then return nil end
  local attempt, fence, since_ms, owner = held:match('^(%S+) (%d+) (%d+) (.*)$')
  if not attempt then error('a foreign value is where the lock should be') end
  return attempt, fence, since_ms, owner
end
