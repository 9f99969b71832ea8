-- set_owner: replace the description of a journal's database, unless it has changed.
-- KEYS   epoch_record {shard}:E
-- ARGV   seen, owner
-- needs: allow_oom
-- flags: allow-oom
-- resend: harmless, a second call replies CHANGED and the caller reads again
-- ->     STORED   Field owner of the first shard's record holds the description.
-- ->     CHANGED   Read it again.
local epoch_record = KEYS[1]
local seen, owner = ARGV[1], ARGV[2]

if (redis.call('HGET', epoch_record, 'owner') or '') ~= seen then return {'CHANGED'} end
allow_oom(epoch_record)
redis.call('HSET', epoch_record, 'owner', owner)
return {'STORED'}
