-- defer: schedule the retry of a value, and add `counts` (0 or 1) to its failed saves.
-- KEYS   epoch_record {shard}:E, journal {shard}:key:j, due {shard}:Q
-- ARGV   epoch, key, version, wait_ms, counts
-- needs: opened, now, allow_oom
-- flags: allow-oom
-- resend: harmless, the value is dead-lettered one attempt earlier
-- ->     CLOSED epoch
-- ->     DEFERRED tries
-- ->     CHANGED           the value was replaced or saved
local epoch_record, journal, due = KEYS[1], KEYS[2], KEYS[3]
local epoch, key, version, wait_ms, counts = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
allow_oom(epoch_record)
if redis.call('HGET', journal, 'version') ~= version then return {'CHANGED'} end
redis.call('ZADD', due, now() + wait_ms, key)
return {'DEFERRED', redis.call('HINCRBY', journal, 'tries', counts)}
