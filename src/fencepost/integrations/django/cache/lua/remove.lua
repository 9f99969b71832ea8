-- remove: delete values and load markers at once, and record the time of the change.
-- KEYS   entries_and_change_records…
-- ARGV   remember_ms, only_loaded
-- flags: allow-oom
-- resend: harmless, although the reply is then 0
-- ->     deleted    the number of values that were deleted
local remember_ms, only_loaded = ARGV[1], ARGV[2]

local deleted = 0
for index = 1, #KEYS, 2 do
  local entry, changed = KEYS[index], KEYS[index + 1]
  local kind = redis.pcall('GETRANGE', entry, 0, 0) -- This is an error for a set or a hash.
  local found = kind ~= '' and kind ~= 'L'
  -- With only_loaded, keep a value unless a load has published it since the previous change.
  local keep = found and only_loaded == '1' and
    (type(kind) ~= 'string' or redis.call('GET', changed) ~= redis.sha1hex(redis.call('GET', entry)))
  if not keep then redis.call('DEL', entry) end
  if remember_ms ~= '0' then redis.call('SET', changed, '', 'PX', remember_ms) end
  if found and not keep then deleted = deleted + 1 end
end
return deleted
