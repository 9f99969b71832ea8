-- inspect: take the next fencing token and read an item's header and journal.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q
-- ARGV   epoch, item
-- needs: opened, now, allow_oom
-- flags: allow-oom
-- resend: harmless, a second call takes a greater token
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     INSPECTED fence listed {field value …} {user version …}   listed is 1 if a flush was
--          scheduled. The header and the journal follow.
local epoch_record, header, journal, due = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local epoch, item = ARGV[1], ARGV[2]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
allow_oom(epoch_record)
local listed = redis.call('ZSCORE', due, item) and 1 or 0
-- A journal that is missing from the due list would never be flushed, so it is added.
local cached, pending = redis.call('HGETALL', header), redis.call('HGETALL', journal)
if listed == 0 and #pending > 0 then redis.call('ZADD', due, now(), item) end
return {'INSPECTED', redis.call('HINCRBY', epoch_record, 'f', 1), listed, cached, pending}
