
-- Store the holder twice. The record has a deadline instead of a TTL, so no volatile-* policy can
-- evict it. Readers try the lock key first, and rely on its TTL.
local function set_holder(lock, record, attempt, fence, since_ms, owner, now_ms, ttl_ms)
  local held = table.concat({attempt, fence, since_ms, owner}, ' ')
  redis.call('SET', lock, held, 'PX', ttl_ms)
  redis.call('SET', record, table.concat({now_ms + ttl_ms, held}, ' '))
end
