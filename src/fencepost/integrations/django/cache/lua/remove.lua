-- remove: delete a value or a load marker.
-- KEYS   entry
-- flags: allow-oom
-- resend: harmless, although the reply is then 0
-- ->     found    1 if there was a value
local entry = KEYS[1]

local kind = redis.call('GETRANGE', entry, 0, 0)
redis.call('DEL', entry)
return (kind == '' or kind == 'L') and 0 or 1
