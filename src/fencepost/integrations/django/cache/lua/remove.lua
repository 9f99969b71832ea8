-- remove: delete values and load markers at once, and record the time of the change.
-- KEYS   entries_and_change_records…
-- ARGV   remember_ms, only_loaded
-- flags: allow-oom
-- resend: harmless, although the reply is then 0
-- ->     deleted    the number of values that were deleted
local remember_ms = ARGV[1]
-- With 1, keep a value unless get_or_set has published it since the previous change. With a transaction's
-- token, also delete one that fill has stored for a caller outside that transaction.
local only_loaded = ARGV[2]

local deleted = 0
for index = 1, #KEYS, 2 do
  local entry, changed = KEYS[index], KEYS[index + 1]
  local kind = redis.pcall('GETRANGE', entry, 0, 0) -- This is an error for a set or a hash.
  local found = kind ~= '' and kind ~= 'L'
  local keep, note = found and only_loaded ~= '0', ''
  if keep and type(kind) == 'string' then
    note = redis.call('GET', changed) or ''
    local digest = redis.sha1hex(redis.call('GET', entry))
    local is_foreign = only_loaded ~= '1' and not note:find(only_loaded, 41, true)
    keep = note ~= digest and not (is_foreign and note:sub(1, 40) == digest)
  end
  if not keep then redis.call('DEL', entry) end
  -- Another transaction may still have to delete the value that this one keeps.
  if remember_ms ~= '0' then redis.call('SET', changed, keep and note or '', 'PX', remember_ms) end
  if found and not keep then deleted = deleted + 1 end
end
return deleted
