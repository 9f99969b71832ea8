
-- Check a TTL before the first write, because a failing script does not undo earlier writes.
local function valid_ttl(ttl_ms)
  return #ttl_ms <= 15 and ttl_ms:match('^[1-9]%d*$') ~= nil
end
