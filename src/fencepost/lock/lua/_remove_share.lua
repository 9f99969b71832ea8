
-- Remove one holder. Return false if it is absent or the key has another type.
local function remove_share(shares, ends, attempt)
  local found = redis.pcall('HMGET', shares, attempt, '#used', '#bounds')
  if not found[1] then return false end
  local weight, permits = found[1]:match('^(%d+) (%d+) ')
  local used = tonumber(found[2]) - tonumber(weight)
  if used <= 0 then
    redis.call('DEL', shares, ends)
    return true
  end
  -- Delete first: when out of memory, Redis 6.2 rejects a script whose first write can allocate.
  redis.call('HDEL', shares, attempt, '@' .. attempt)
  redis.call('ZREM', ends, attempt)
  redis.call('HSET', shares, '#used', used, '#bounds', update_limits(found[3], permits, -1))
  return true
end
