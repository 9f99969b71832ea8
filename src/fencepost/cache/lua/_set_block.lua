-- Add a block to a hash, and keep that hash for at least as long.
local function set_block(holder, field, seconds, now, is_new)
  redis.call('HSET', holder, field, string.format('%.0f', now + seconds))
  if is_new or redis.call('PTTL', holder) < seconds * 1000 then redis.call('EXPIRE', holder, seconds) end
end
