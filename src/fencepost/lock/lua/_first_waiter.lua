
-- Return the first live waiter, the milliseconds until its entry expires, and the current time in
-- milliseconds and microseconds. Expired entries ahead of it are removed.
local function first_waiter(queue, alive)
  local time = redis.call('TIME')
  local now_us = time[1] * 1000000 + time[2]
  local now_ms = math.floor(now_us / 1000)
  for _ = 1, 100 do
    local head = redis.call('ZRANGE', queue, 0, 0)[1]
    if not head then return nil, 0, now_ms, now_us end
    local until_ms = tonumber(redis.call('ZSCORE', alive, head) or '0')
    if until_ms > now_ms then return head, until_ms - now_ms, now_ms, now_us end
    redis.call('ZREM', queue, head)
    redis.call('ZREM', alive, head)
  end
  return nil, 0, now_ms, now_us
end
