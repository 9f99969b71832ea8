
-- Store the current holder again for at least `ttl_ms`. This also restores an evicted lock key.
local function extend_holder(lock, record, attempt, fence, since_ms, owner, now_ms, ttl_ms)
  local left_ms = math.max(get_record(record) - now_ms, tonumber(ttl_ms))
  -- Expire first: when out of memory, the server rejects a script whose first write can allocate.
  redis.call('PEXPIRE', lock, left_ms)
  set_holder(lock, record, attempt, fence, since_ms, owner, now_ms, left_ms)
end
