
-- Store the time of a change in microseconds. A loader with an older snapshot must not publish.
local function record_change(meta, remember_ms)
  local time = redis.call('TIME')
  redis.call('HSET', meta, 'changed', time[1] .. ('00000' .. time[2]):sub(-6))
  redis.call('PEXPIRE', meta, remember_ms)
end
