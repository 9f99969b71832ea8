
-- Remove expired holders. Hash fields do not expire by themselves.
local function remove_expired(shares, ends, now_ms)
  if redis.call('EXISTS', shares) == 0 then return redis.call('DEL', ends) end
  restore_ends(shares, ends)
  for _, attempt in ipairs(redis.call('ZRANGEBYSCORE', ends, '-inf', now_ms)) do
    remove_share(shares, ends, attempt)
  end
end
