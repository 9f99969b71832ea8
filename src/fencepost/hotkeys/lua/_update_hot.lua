-- A key becomes hot at the rate `enter`, and stays hot until it falls below `leave`.
local function update_hot(totals, hot, enter, leave, now_ms, limit)
  for _, name in ipairs(redis.call('HKEYS', hot)) do
    if tonumber(redis.call('ZSCORE', totals, name) or 0) < leave then redis.call('HDEL', hot, name) end
  end
  local names = redis.call('ZREVRANGEBYSCORE', totals, '+inf', enter, 'LIMIT', 0, limit)
  if #names == 0 then return end
  for i, since in ipairs(redis.call('HMGET', hot, unpack(names))) do
    if not since then redis.call('HSET', hot, names[i], now_ms) end
  end
end
