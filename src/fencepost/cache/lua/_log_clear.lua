
-- Add a scope to the log that protocol/clear_log.py describes, and return the new log. It keeps the
-- last 64 scopes. The next line loses its scope, and thus covers all older ones too.
local function log_clear(log, now_us, scope)
  local lines = {string.format('%.0f %s', now_us, scope)}
  for time, other in log:gmatch('(%d+) ([^\n]*)') do
    if #lines == 64 then
      lines[#lines + 1] = time .. ' '
      break
    end
    if other ~= scope then lines[#lines + 1] = time .. ' ' .. other end
  end
  return table.concat(lines, '\n')
end
