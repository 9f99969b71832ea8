-- sweep: remove the record of a holder whose lease has expired.
-- KEYS   record {ns:lock:name}:h
-- ARGV
-- needs: now, get_record
-- resend: harmless, it is idempotent
-- ->     1   the record was removed
-- ->     0   there was nothing to remove
local record = KEYS[1]

local deadline, held = get_record(record)
if not held or deadline > now() then return 0 end
redis.call('DEL', record)
return 1
