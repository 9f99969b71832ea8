
-- Store and return the time of a change in microseconds. An older snapshot must not be published.
local function record_change(meta, remember_ms, now_us)
  if not now_us then
    local time = redis.call('TIME')
    now_us = time[1] .. ('00000' .. time[2]):sub(-6)
  end
  redis.call('HSET', meta, 'changed', now_us)
  redis.call('PEXPIRE', meta, remember_ms)
  return now_us
end
