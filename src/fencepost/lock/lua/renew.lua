-- renew: extend this attempt's lease. It never recreates or shortens a lease.
-- KEYS   lock {ns:lock:name}:l
-- ARGV   attempt, ttl_ms
-- needs: is_positive_int, is_holder
-- resend: harmless, it only extends the lease
-- ->     RENEWED
-- ->     LOST
local lock = KEYS[1]
local attempt, ttl_ms = ARGV[1], ARGV[2]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
if not is_holder(lock, attempt) then return {'LOST'} end
if redis.call('PTTL', lock) < tonumber(ttl_ms) then redis.call('PEXPIRE', lock, ttl_ms) end
return {'RENEWED'}
