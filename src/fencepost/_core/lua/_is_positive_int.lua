
-- Check an argument before the first write, because a failing script does not undo earlier writes.
local function is_positive_int(value)
  return #value <= 15 and value:match('^[1-9]%d*$') ~= nil
end
