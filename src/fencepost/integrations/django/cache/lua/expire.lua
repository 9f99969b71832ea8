-- expire: change the TTL of a value. A load marker keeps its own.
-- KEYS   entry
-- ARGV   expiry
-- resend: harmless, the TTL restarts again
-- ->     found    1 if there was a value
local entry = KEYS[1]
local expiry = ARGV[1]

local kind = redis.pcall('GETRANGE', entry, 0, 0) -- This is an error for a set or a hash.
if kind == '' or kind == 'L' then return 0 end
if expiry == 'never' then redis.call('PERSIST', entry) else redis.call('PEXPIRE', entry, expiry) end
return 1
