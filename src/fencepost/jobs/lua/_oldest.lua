-- Returns the earliest due time in the ready set, which sorts by priority first, or infinity.
local function oldest_ready_ms(ready)
  local oldest_ms = math.huge
  for priority = 0, 9 do
    local from = digits(priority * PRIORITY_STEP)
    local first = redis.call('ZRANGEBYSCORE', ready, from, '+inf', 'WITHSCORES', 'LIMIT', 0, 1)[2]
    if first then oldest_ms = math.min(oldest_ms, first % PRIORITY_STEP) end
  end
  return oldest_ms
end

