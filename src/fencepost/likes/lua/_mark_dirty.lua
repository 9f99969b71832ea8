-- An item that was clean is owed to SQL: from here on until its ack. It never expires meanwhile: what is not yet
-- in SQL must not be reloaded from there.
local function owe(header, due, since, item, delay_ms)
  local at = now()
  redis.call('ZADD', due, at + delay_ms, item)
  redis.call('ZADD', since, 'NX', at, item)
  redis.call('PERSIST', header)
end
