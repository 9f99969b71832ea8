
-- Let an attempt hold the lock, until what follows says; ``holder`` reads it.
local function hold(lock, attempt, fence, since_ms, owner, ...)
  redis.call('SET', lock, table.concat({attempt, fence, since_ms, owner}, ' '), ...)
end
