
-- Record the caller's fencing token and return nil, or return the stored token if that is newer. An
-- equal token must come from the same holder, because a server that lost data can reissue it.
local function check_fence(gate, fence, token, remember_ms)
  local stored = redis.call('HMGET', gate, 'fence', 'token')
  local last, offered = tonumber(stored[1] or '0'), tonumber(fence)
  if last > offered or (last == offered and stored[2] ~= token) then return stored[1] end
  redis.call('HSET', gate, 'fence', fence, 'token', token)
  if remember_ms ~= '0' then redis.call('PEXPIRE', gate, remember_ms) else redis.call('PERSIST', gate) end
  return nil
end
