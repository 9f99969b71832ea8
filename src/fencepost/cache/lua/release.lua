-- release: release a lease without publishing, so that waiters need not wait for its expiry.
-- KEYS   lease {ns:cache:name:key}:l
-- ARGV   token
-- needs: notify
-- resend: harmless, the token no longer owns the lease
-- ->     RELEASED
-- ->     LOST
local lease = KEYS[1]
local token = ARGV[1]

if redis.call('GETRANGE', lease, 0, #token - 1) ~= token then return {'LOST'} end
redis.call('DEL', lease)
notify(lease)
return {'RELEASED'}
