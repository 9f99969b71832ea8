-- Schedule the flush of an item that was clean. Its header must not expire until the flush is
-- acknowledged, because a reload would miss the pending changes.
local function mark_dirty(header, due, since, item, delay_ms)
  local at = now()
  redis.call('ZADD', due, at + delay_ms, item)
  redis.call('ZADD', since, 'NX', at, item)
  redis.call('PERSIST', header)
end
