
-- Whether this attempt holds the lock. What is there may be foreign: then it does not.
local function ours(lock, attempt)
  local held = redis.pcall('GET', lock)
  return type(held) == 'string' and held:match('^%S+') == attempt
end
