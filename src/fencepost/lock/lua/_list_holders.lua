
-- List up to `limit` unexpired holders, ordered by expiry. A non-empty `only_fence` selects one.
local function list_holders(shares, ends, now_ms, only_fence, limit)
  local found, after = {}, string.format('(%.0f', now_ms)
  local live = redis.call('ZRANGEBYSCORE', ends, after, '+inf', 'WITHSCORES', 'LIMIT', 0, limit)
  for i = 1, #live, 2 do
    local share = redis.call('HGET', shares, live[i]) or ''
    local weight, _, fence, since_ms, owner = share:match('^(%d+) (%d+) (%d+) (%d+) (.*)$')
    if fence and (only_fence == '' or only_fence == fence) then
      local left_ms = tonumber(live[i + 1]) - now_ms
      found[#found + 1] = {owner, fence, since_ms, left_ms, weight, live[i]}
    end
  end
  return found
end
