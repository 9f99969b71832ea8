
-- Return the deadline and the holder from a lock's record, or 0 if there is no record.
local function get_record(record)
  local deadline, held = (redis.call('GET', record) or ''):match('^(%d+) (.*)$')
  return tonumber(deadline) or 0, held
end
