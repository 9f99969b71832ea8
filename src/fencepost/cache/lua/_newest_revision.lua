
-- Return the highest of `given`, the entry's revision and the remembered revision floor. Revisions
-- are 19 digits, or dashes for none. In an entry they occupy bytes 24-42.
local function newest_revision(entry, meta, given)
  local found = given
  local stored = redis.pcall('GETRANGE', entry, 0, 42)
  stored = type(stored) == 'string' and stored:sub(1, 2) == 'F1' and stored:sub(25) or ''
  local floor = redis.call('HGET', meta, 'revision')
  for _, other in ipairs({stored, floor or ''}) do
    if #other == 19 and other:match('^%d+$') and (not found:match('^%d') or other > found) then
      found = other
    end
  end
  return found
end
