-- forget: drop the pending changes and the head of a deleted item.
-- KEYS   epoch_record {shard}:E, journal {shard}:P:{item}, due {shard}:Q, since {shard}:D, cached…
-- ARGV   epoch, item
-- needs: opened
-- flags: allow-oom
-- resend: harmless, the keys are already gone
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     GONE   The other keys are those of invalidate.lua.
local epoch_record, journal, due, since = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local epoch, item = ARGV[1], ARGV[2]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
for _, list in ipairs({due, since}) do redis.call('ZSCORE', list, item) end -- Check types first.
redis.call('UNLINK', journal, unpack(KEYS, 5, #KEYS))
redis.call('ZREM', due, item)
redis.call('ZREM', since, item)
return {'GONE'}
