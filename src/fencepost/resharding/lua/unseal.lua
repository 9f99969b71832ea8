-- unseal: open a sealed shard at a new epoch, retire it, or undo the seal.
-- KEYS   epoch_record {shard}:E
-- ARGV   seal, action, epoch, server, format
-- resend: harmless, a second call finds no seal
-- ->     0   The shard does not have this seal. Nothing was changed.
-- ->     1   The action ('open', 'retire' or 'undo') was applied.
local epoch_record = KEYS[1]
local seal, action, epoch, server, format = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]

local record = redis.call('HMGET', epoch_record, 'e', 'v', 'owner', 'db')
if record[2] ~= seal then return 0 end
if action ~= 'undo' then
  -- Keep only the journal's database. Other fields describe items that have moved to other shards.
  redis.call('DEL', epoch_record)
  if record[3] then redis.call('HSET', epoch_record, 'owner', record[3]) end
  if record[4] then redis.call('HSET', epoch_record, 'db', record[4]) end
end
if action == 'open' then
  redis.call('HSET', epoch_record, 'e', epoch, 'f', 0, 's', 0, 'id', server, 'v', format)
elseif action == 'retire' then
  redis.call('HSET', epoch_record, 'e', record[1], 'v', 'retired')
elseif record[1] == '-1' then
  redis.call('HDEL', epoch_record, 'e', 'v')
else
  redis.call('HSET', epoch_record, 'e', string.format('%d', -record[1] - 1), 'v', format)
end
return 1
