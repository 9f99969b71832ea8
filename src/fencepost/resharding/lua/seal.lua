-- seal: stop an empty shard from accepting changes.
-- KEYS   epoch_record {shard}:E, due {shard}:Q
-- ARGV   seal
-- resend: harmless, a second call finds the seal
-- ->     0   The shard has pending changes. Nothing was changed.
-- ->     next_epoch   The shard is sealed, and all of its epochs were lower than this.
local epoch_record, due = KEYS[1], KEYS[2]
local seal = ARGV[1]

if redis.call('ZCARD', due) > 0 then return 0 end
local epoch = tonumber(redis.call('HGET', epoch_record, 'e') or 0)
-- No caller has a negative epoch, and no release opens a shard whose format it does not know.
if epoch >= 0 then epoch = -epoch - 1 end
redis.call('HSET', epoch_record, 'e', string.format('%d', epoch), 'v', seal)
return -epoch
