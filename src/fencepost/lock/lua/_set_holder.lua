
-- Store the holder of the lock. Extra arguments are expiry options for SET.
local function set_holder(lock, attempt, fence, since_ms, owner, ...)
  redis.call('SET', lock, table.concat({attempt, fence, since_ms, owner}, ' '), ...)
end
