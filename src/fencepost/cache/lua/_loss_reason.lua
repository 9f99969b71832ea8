-- Return why a loader lost its lease: it was revoked, a successor has the lease or has published,
-- or the lease just expired. Bytes 2-23 of an entry are its token.
local function loss_reason(token, owner, entry, seen, meta)
  local stopped = redis.call('HGET', meta, 'stopped') or ''
  if stopped:find(token, 1, true) then return 'invalidated' end
  local current = redis.pcall('GETRANGE', entry, 2, 23)
  local newer = type(current) == 'string' and current ~= '' and current ~= seen
  return (owner or newer) and 'successor' or 'expired'
end
