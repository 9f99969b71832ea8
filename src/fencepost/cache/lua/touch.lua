-- touch: restart an entry's TTL if it still has the token that was read (bytes 2-23).
-- KEYS   entry {ns:cache:name:key}:v, intents {ns:cache:name:key}:w
-- ARGV   seen, fresh_until, ttl_ms
-- needs: is_positive_int
-- resend: harmless, the TTL restarts again
-- ->     TOUCHED
-- ->     CHANGED    the entry was replaced or deleted, or a write is in progress
local entry, intents = KEYS[1], KEYS[2]
local seen, fresh_until, ttl_ms = ARGV[1], ARGV[2], ARGV[3]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
if redis.call('GETRANGE', entry, 2, 23) ~= seen then return {'CHANGED'} end
-- During a write the entry must keep its shortened TTL; see write_begin.
if redis.call('EXISTS', intents) == 1 then return {'CHANGED'} end
redis.call('SETRANGE', entry, 43, fresh_until)
redis.call('PEXPIRE', entry, ttl_ms)
return {'TOUCHED'}
