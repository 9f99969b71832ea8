-- Return whether a hash has a block that has not expired. Expired blocks are removed, because other
-- changes keep extending the hash.
local function is_blocked(hash)
  local fields, blocked = redis.call('HGETALL', hash), false
  for index = 1, #fields, 2 do
    local deadline = fields[index]:sub(1, 1) == '!' and tonumber(fields[index + 1])
    if deadline and deadline < tonumber(redis.call('TIME')[1]) then
      redis.call('HDEL', hash, fields[index])
    elseif deadline then
      blocked = true
    end
  end
  return blocked
end
