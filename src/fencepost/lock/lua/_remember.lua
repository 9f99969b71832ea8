
-- Keep the last fence, and how often in a row who waits longest was passed: one value.
local function remember(fences, fence, overtaken, remember_ms)
  local mark = overtaken > 0 and table.concat({fence, overtaken}, ' ') or fence
  redis.call('SET', fences, mark, 'PX', remember_ms)
end
