
-- Remove this attempt's lease, and return whether it held the lock. A key of another type counts as
-- not held.
local function remove_holder(lock, record, attempt)
  local held = redis.pcall('GET', lock)
  if type(held) == 'string' and held:match('^%S+') == attempt then
    redis.call('DEL', lock, record)
    return true
  end
  -- needs: now, get_holder
  local ok, _, recorded = pcall(get_record, record)
  if not (ok and recorded) or recorded:match('^%S+') ~= attempt then return false end
  local was_evicted = not held and get_holder(lock, record, now()) == attempt
  redis.call('DEL', record)
  return was_evicted
end
