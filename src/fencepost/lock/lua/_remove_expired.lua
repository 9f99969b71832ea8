
-- Remove expired holders. Hash fields do not expire by themselves.
local function remove_expired(shares, ends, now_ms)
  -- If one key was evicted, the other is meaningless.
  if redis.call('EXISTS', shares, ends) < 2 then redis.call('DEL', shares, ends) end
  for _, attempt in ipairs(redis.call('ZRANGEBYSCORE', ends, '-inf', now_ms)) do
    remove_share(shares, ends, attempt)
  end
end
