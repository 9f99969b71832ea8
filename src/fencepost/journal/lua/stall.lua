-- stall: record why a shard's changes wait, with the time of its oldest change.
-- KEYS   failure {shard}:E:failure, since {shard}:D
-- ARGV   reason, rejected, ttl_ms
-- needs: allow_oom
-- flags: allow-oom
-- resend: harmless, it stores the same record
-- ->     1 if the record was stored, or 0 if nothing is pending
local failure, since = KEYS[1], KEYS[2]
local reason, rejected, ttl_ms = ARGV[1], ARGV[2], ARGV[3]

local oldest = redis.call('ZRANGE', since, 0, 0, 'WITHSCORES')[2]
if not oldest then return 0 end
allow_oom(failure)
-- A flush may record a rejection and then raise it to the flusher, which records it again.
local stored = redis.call('HMGET', failure, 'reason', 'rejected')
if stored[1] == reason and stored[2] == '1' then rejected = '1' end
redis.call('HSET', failure, 'reason', reason, 'rejected', rejected, 'oldest', oldest)
redis.call('PEXPIRE', failure, ttl_ms)
return 1
