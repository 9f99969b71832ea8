-- set_aside: move a rejected value from the journal to the dead letters, with the reason.
-- KEYS   epoch_record {shard}:E, entry {shard}:key:v, journal {shard}:key:j, due {shard}:Q, since {shard}:D,
--        aside {shard}:X
-- ARGV   epoch, key, version, reason, limit
-- needs: opened, allow_oom
-- flags: allow-oom
-- resend: harmless, the journal is already gone
-- ->     CLOSED epoch
-- ->     ASIDE
-- ->     FULL       there are too many dead letters, so the value stays in the journal
-- ->     CHANGED    the value was replaced or saved
local epoch_record, entry, journal, due, since = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local aside = KEYS[6]
local epoch, key, version = ARGV[1], ARGV[2], ARGV[3]
local reason, limit = ARGV[4], tonumber(ARGV[5])

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
allow_oom(epoch_record)
local record = redis.call('HMGET', journal, 'version', 'entry')
if record[1] ~= version then return {'CHANGED'} end
if redis.call('HLEN', aside) >= limit and redis.call('HEXISTS', aside, key) == 0 then return {'FULL'} end
redis.call('HSET', aside, key, table.concat({version, reason, record[2]}, '\n'))
redis.call('ZREM', due, key)
redis.call('ZREM', since, key)
-- Delete the entry too, so that readers load the source's value.
redis.call('DEL', journal, entry)
return {'ASIDE'}
