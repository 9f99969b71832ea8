-- forget: drop all state of a deleted item, and leave a tombstone.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        since {shard}:D, tokens {shard}:G:{item}
-- ARGV   epoch, item, gone_ms
-- needs: opened
-- flags: allow-oom
-- resend: harmless, it renews the tombstone
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     GONE
local epoch_record, header, journal, due, since, tokens = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local epoch, item, gone_ms = ARGV[1], ARGV[2], ARGV[3]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
for _, list in ipairs({due, since}) do redis.call('ZSCORE', list, item) end -- Check types first.
redis.call('UNLINK', header, journal, tokens)
redis.call('ZREM', due, item)
redis.call('ZREM', since, item)
redis.call('HSET', header, '#gone', 2, '#e', epoch)
redis.call('PEXPIRE', header, gone_ms)
return {'GONE'}
