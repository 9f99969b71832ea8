-- inspect: return the TTL of a value, a set or a hash.
-- KEYS   entry
-- flags: allow-oom
-- resend: harmless, nothing is written
-- ->     ttl_ms    -1 without a TTL, and -2 for an absent key or a load marker
local entry = KEYS[1]

local kind = redis.pcall('GETRANGE', entry, 0, 0)
if kind == '' or kind == 'L' then return -2 end
return redis.call('PTTL', entry)
