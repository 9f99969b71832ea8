-- put: store a write-behind value in its entry and in the journal.
-- KEYS   epoch_record {shard}:E, entry {shard}:key:v, lease {shard}:key:l, meta {shard}:key:m,
--        intents {shard}:key:w, journal {shard}:key:j, due {shard}:Q, since {shard}:D, dead_letters {shard}:X
-- ARGV   epoch, key, value, fresh_ms, ttl_ms, delay_ms, remember_ms, cached, unchecked
-- needs: opened, now, due_time, wake, is_positive_int, newest_revision, notify, revoke
-- ->     CLOSED epoch     the shard is not open at this epoch
-- ->     PUT version      epoch.sequence, which orders the writes
local epoch_record, entry, lease, meta, intents = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local journal, due, since, dead_letters = KEYS[6], KEYS[7], KEYS[8], KEYS[9]
local epoch, key, value = ARGV[1], ARGV[2], ARGV[3]
local fresh_ms, ttl_ms, delay_ms, remember_ms = ARGV[4], ARGV[5], ARGV[6], ARGV[7]
local cached = ARGV[8] -- The entry for readers, or an empty string if it equals the value.
local unchecked = ARGV[9] -- '1' if the pairing has not been checked since a pause. See restamp.lua.

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
-- Scripts are not rolled back, so provoke any wrong-type error before the first write.
local highest, scheduled = newest_revision(entry, meta, '-'), redis.call('ZSCORE', due, key)
redis.call('ZSCORE', since, key)
redis.call('HEXISTS', journal, 'version')
redis.call('HEXISTS', dead_letters, key)
-- A full server rejects only the first write of a script, so this must come first.
local seq = redis.call('HINCRBY', epoch_record, 's', 1)
local version = string.format('%s.%.0f', epoch, seq)
redis.call('HSET', journal, 'version', version, 'entry', value, 'fresh_ms', fresh_ms, 'ttl_ms', ttl_ms)
if unchecked == '1' then redis.call('HSET', journal, 'unchecked', 1) end
-- A correction does not wait for the retry of the value that failed.
if redis.call('HDEL', journal, 'tries') == 1 then scheduled = false end
if cached ~= '' then value = cached end
-- The entry has no TTL until the value is saved.
redis.call('SET', entry, value)
if not scheduled then
  redis.call('ZADD', due, due_time(now(), delay_ms), key)
  wake(due)
end
redis.call('ZADD', since, 'NX', now(), key)
redis.call('HDEL', dead_letters, key)
-- An earlier load has read an older value and must not publish it after the save.
revoke(lease, meta, intents, highest, remember_ms)
return {'PUT', version}
