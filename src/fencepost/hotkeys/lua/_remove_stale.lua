-- Remove a few reports that were last updated at or before the time `before`.
local function remove_stale(totals, writes, reports, alive, before)
  for _, process in ipairs(redis.call('ZRANGEBYSCORE', alive, '-inf', before, 'LIMIT', 0, 8)) do
    local report = redis.call('HGET', reports, process)
    if report then replace_report(totals, writes, report, '[0]') end
    redis.call('HDEL', reports, process)
    redis.call('ZREM', alive, process)
  end
end
