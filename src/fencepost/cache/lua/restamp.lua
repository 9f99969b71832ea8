-- restamp: move a value that was written before the check after a pause into the next epoch.
-- KEYS   epoch_record {shard}:E, journal {shard}:key:j
-- ARGV   epoch, next_epoch
-- needs: opened, allow_oom
-- flags: allow-oom
-- resend: harmless, it stores the same version
-- ->     1 if the value now follows all that another server has saved, or else 0
local epoch_record, journal = KEYS[1], KEYS[2]
local epoch, next_epoch = ARGV[1], ARGV[2]

if closed(epoch_record, epoch) or redis.call('HEXISTS', journal, 'unchecked') == 0 then return 0 end
allow_oom(epoch_record)
-- The writes of an epoch count from 1, so they all follow this one.
redis.call('HSET', journal, 'version', next_epoch .. '.0')
return 1
