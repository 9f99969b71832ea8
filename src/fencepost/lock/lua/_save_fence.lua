
-- Store the last fencing token and the count of consecutive overtakes in one value.
local function save_fence(fences, fence, overtaken, remember_ms)
  local value = overtaken > 0 and table.concat({fence, overtaken}, ' ') or fence
  redis.call('SET', fences, value, 'PX', remember_ms)
end
