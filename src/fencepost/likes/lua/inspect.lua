-- inspect: draw the next fence and read all that is known and owed of one item, in one step.
-- KEYS   opening {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q
-- ARGV   epoch, item
-- needs: opened, now, allow_oom
-- flags: allow-oom
-- resend: harmless, a second one draws a greater fence
-- ->     CLOSED epoch
-- ->     INSPECTED fence listed {field value …} {user version …}   listed is 1 if it was due for a flush;
--        then the header, and the journal
local opening, header, journal, due = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local epoch, item = ARGV[1], ARGV[2]

local refusal = closed(opening, epoch)
if refusal then return refusal end
allow_oom(opening)
local listed = redis.call('ZSCORE', due, item) and 1 or 0
-- In one script: what is read is exactly what is true at this fence.
local known, owed = redis.call('HGETALL', header), redis.call('HGETALL', journal)
if listed == 0 and #owed > 0 then redis.call('ZADD', due, now(), item) end -- else it is never flushed
return {'INSPECTED', redis.call('HINCRBY', opening, 'f', 1), listed, known, owed}
