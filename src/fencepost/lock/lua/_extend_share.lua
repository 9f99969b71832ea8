
-- Set a holder's deadline. The hash has no TTL, so no volatile-* policy can evict it. The index
-- `ends` has a TTL above the longest lease, one day.
local function extend_share(shares, ends, attempt, now_ms, ttl_ms)
  local deadline = string.format('%.0f', now_ms + ttl_ms)
  redis.call('HSET', shares, '@' .. attempt, deadline)
  redis.call('PERSIST', shares)
  redis.call('ZADD', ends, deadline, attempt)
  redis.call('EXPIRE', ends, '259200') -- three days
end
