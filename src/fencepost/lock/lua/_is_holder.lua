
-- Return whether this attempt holds the lock. A key of another type counts as not held.
local function is_holder(lock, attempt)
  local held = redis.pcall('GET', lock)
  return type(held) == 'string' and held:match('^%S+') == attempt
end
