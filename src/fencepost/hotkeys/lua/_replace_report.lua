-- Subtract the old report from the totals and add the new one, writing only the differences. '[0]'
-- is the empty report. The field '' holds the sum of the floors.
local function replace_report(totals, writes, old, new)
  local calls, written, floor = {}, {}, 0
  for sign, report in pairs({[-1] = old, [1] = new}) do
    local rows = cjson.decode(report)
    floor = floor + sign * rows[1]
    for i = 2, #rows, 3 do
      local name = rows[i]
      calls[name] = (calls[name] or 0) + sign * rows[i + 1]
      written[name] = (written[name] or 0) + sign * rows[i + 2]
    end
  end
  redis.call('HINCRBY', writes, '', floor)
  for name, delta in pairs(calls) do
    if delta ~= 0 and tonumber(redis.call('ZINCRBY', totals, delta, name)) <= 0 then
      redis.call('ZREM', totals, name)
      redis.call('HDEL', writes, name)
    elseif written[name] ~= 0 then
      redis.call('HINCRBY', writes, name, written[name])
    end
  end
end
