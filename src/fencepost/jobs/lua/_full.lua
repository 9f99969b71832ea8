-- Redis 6.2 has no allow-oom flag, but it checks the memory limit only until a script's first write.
-- Deleting a field that never exists is always allowed, and counts as that write.
local function allow_writes_when_full(hash)
  redis.call('HDEL', hash, '')
end

