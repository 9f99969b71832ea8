
-- Store the last fencing token and the count of consecutive overtakes in one value. A token can be
-- ahead of the clock. It must not expire before the clock has passed it by remember_ms.
local function save_fence(fences, fence, overtaken, remember_ms, now_us)
  local value = overtaken > 0 and table.concat({fence, overtaken}, ' ') or fence
  local ahead_ms = math.floor((tonumber(fence) - now_us) / 1000)
  if ahead_ms > 0 then remember_ms = string.format('%.0f', remember_ms + ahead_ms) end
  redis.call('SET', fences, value, 'PX', remember_ms)
end
