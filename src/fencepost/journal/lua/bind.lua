-- bind: assign a shard to a database, unless it has pending changes for another one.
-- KEYS   epoch_record {shard}:E, due {shard}:Q
-- ARGV   database, force
-- needs: allow_oom
-- flags: allow-oom
-- resend: harmless, a second call finds its own database
-- ->     BOUND   The shard belongs to this database. Field db of the record holds its id.
-- ->     MOVED   The shard belonged to another database, and must now be opened again.
-- ->     PENDING   Nothing was changed.
local epoch_record, due = KEYS[1], KEYS[2]
local database, force = ARGV[1], ARGV[2]

local current = redis.call('HGET', epoch_record, 'db')
if current == database then return {'BOUND'} end
if current and force ~= '1' and redis.call('ZCARD', due) > 0 then return {'PENDING'} end
allow_oom(epoch_record)
redis.call('HSET', epoch_record, 'db', database)
if not current and force ~= '1' then return {'BOUND'} end
-- End the epoch, which a copy of the database shares. The former processes then cannot add or claim
-- changes. No server has the id below, so nobody takes the record for an open shard.
redis.call('HINCRBY', epoch_record, 'e', 1)
redis.call('HSET', epoch_record, 'id', 'moved')
return {'MOVED'}
