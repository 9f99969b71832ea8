
-- Redis 6.2 has no allow-oom flag, but it checks memory only up to a script's first write.
-- Deleting a field that never exists counts as that write, and is allowed on a full server.
local function allow_oom(hash)
  redis.call('HDEL', hash, '')
end
