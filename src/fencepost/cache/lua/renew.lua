-- renew: extend a lease that the token still owns. A lost lease is never recreated.
-- KEYS   entry {ns:cache:name:key}:v, lease {ns:cache:name:key}:l, meta {ns:cache:name:key}:m
-- ARGV   token, lease_ms, seen
-- needs: is_positive_int, loss_reason
-- resend: harmless, the lease is extended again
-- ->     RENEWED
-- ->     LOST reason    invalidated, expired or successor
local entry, lease, meta = KEYS[1], KEYS[2], KEYS[3]
local token, lease_ms, seen = ARGV[1], ARGV[2], ARGV[3]

if not is_positive_int(lease_ms) then return redis.error_reply('ERR lease_ms must be a positive integer') end
if redis.call('GETRANGE', lease, 0, #token - 1) ~= token then
  return {'LOST', loss_reason(token, redis.call('EXISTS', lease) == 1, entry, seen, meta)}
end
redis.call('PEXPIRE', lease, lease_ms)
return {'RENEWED'}
