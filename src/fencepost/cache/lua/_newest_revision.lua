
-- Return the highest of `given`, the entry's revision and the remembered revision floor. Revisions
-- are 19 digits, or dashes for none. In an entry they occupy bytes 24-42.
local function newest_revision(entry, meta, given)
  local start = redis.pcall('GETRANGE', entry, 0, 42)
  local stored = type(start) == 'string' and start:find('^F[12]') and start:match('^%d+$', 25)
  local floor = redis.call('HGET', meta, 'revision')
  if not (stored or floor) then return given end
  local found = given
  for _, other in ipairs({stored or '', floor or ''}) do
    if #other == 19 and other:match('^%d+$') and (not found:match('^%d') or other > found) then
      found = other
    end
  end
  return found
end
