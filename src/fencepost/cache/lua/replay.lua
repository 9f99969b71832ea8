-- replay: move a dead letter back to the journal and the cache.
-- KEYS   entry {shard}:key:v, lease {shard}:key:l, meta {shard}:key:m, intents {shard}:key:w,
--        journal {shard}:key:j, due {shard}:Q, since {shard}:D, dead_letters {shard}:X
-- ARGV   key, remember_ms
-- needs: now, newest_revision, notify, revoke
-- ->     PUT version   the version of the original write
-- ->     CHANGED       there is no dead letter, or a newer write has replaced it
local entry, lease, meta, intents = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local journal, due, since, dead_letters = KEYS[5], KEYS[6], KEYS[7], KEYS[8]
local key, remember_ms = ARGV[1], ARGV[2]

local record = redis.call('HGET', dead_letters, key)
if not record or redis.call('HEXISTS', journal, 'version') == 1 then return {'CHANGED'} end
-- Scripts are not rolled back, so provoke any wrong-type error before the first write.
local highest = newest_revision(entry, meta, '-')
redis.call('ZSCORE', due, key)
redis.call('ZSCORE', since, key)
local version, start = record:match('^([^\n]*)\n[^\n]*\n()')
local value = record:sub(start)
-- A failover can restore a dead letter that a newer write had replaced. The value keeps its version,
-- so the source skips it in that case, and a TTL of 0 makes readers load the source after the flush.
redis.call('HSET', journal, 'version', version, 'entry', value, 'fresh_ms', 0, 'ttl_ms', 0)
redis.call('SET', entry, value)
redis.call('ZADD', due, now(), key)
redis.call('ZADD', since, now(), key)
redis.call('HDEL', dead_letters, key)
revoke(lease, meta, intents, highest, remember_ms)
return {'PUT', version}
