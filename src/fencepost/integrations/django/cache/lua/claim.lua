-- claim: return the value, or decide whether the caller may compute it.
-- KEYS   entry
-- ARGV   marker, invalid, ttl_ms, grace_ms, successor_ttl_ms
-- ->     VALUE stored
-- ->     LOAD marker     the caller has the lease
-- ->     WAIT marker     another caller has the lease
local entry = KEYS[1]
local marker, invalid, ttl_ms, grace_ms = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
local successor_ttl_ms = ARGV[5]

-- This script is never resent, because that could restore a marker after its deletion.
local stored = redis.call('GET', entry)
if stored and stored ~= invalid then
  if stored:sub(1, 1) ~= 'L' then return {'VALUE', stored} end
  if redis.call('PTTL', entry) > grace_ms then return {'WAIT', stored} end
  -- The lease has ended. Keep the marker, so that a loader that is only slow can still publish.
  marker = stored
  ttl_ms = successor_ttl_ms
end
redis.call('SET', entry, marker, 'PX', ttl_ms)
return {'LOAD', marker}
