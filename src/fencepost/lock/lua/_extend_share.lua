
-- Set a holder's expiry, and make both keys last at least as long. The keys get twice the TTL, so
-- most calls do not have to extend them.
local function extend_share(shares, ends, attempt, now_ms, ttl_ms)
  redis.call('ZADD', ends, now_ms + ttl_ms, attempt)
  if redis.call('PTTL', ends) < tonumber(ttl_ms) then
    redis.call('PEXPIRE', shares, ttl_ms * 2)
    redis.call('PEXPIRE', ends, ttl_ms * 2)
  end
end
