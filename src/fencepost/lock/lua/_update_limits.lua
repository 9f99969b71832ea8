
-- Add `change` to the number of holders that use the limit `permits`. The counts are stored as a
-- string of `permits=holders ` pairs.
local function update_limits(bounds, permits, change)
  local holders, others = change, ''
  for limit, count in bounds:gmatch('(%d+)=(%d+) ') do
    if limit == permits then
      holders = holders + tonumber(count)
    else
      others = others .. limit .. '=' .. count .. ' '
    end
  end
  return holders > 0 and others .. permits .. '=' .. string.format('%.0f', holders) .. ' ' or others
end
