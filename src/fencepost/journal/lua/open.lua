-- open: start a new epoch, unless the record has changed since it was read.
-- KEYS   epoch_record {shard}:E
-- ARGV   seen, epoch, server, format, sequence
-- flags: allow-oom
-- resend: harmless, a second call finds its own epoch and replies OTHER
-- ->     OPEN   The record now holds e (epoch), f (last fencing token), s (last sequence number),
--          id (server identity) and v (format). Flushes add c (last committed token).
-- ->     OTHER epoch   The record has changed. Read it again.
local epoch_record = KEYS[1]
local seen, epoch, server, format = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local sequence = ARGV[5] -- Unless it is empty, no change may have been added after this one.

local current = redis.call('HGET', epoch_record, 'e') or ''
if current ~= seen then return {'OTHER', current} end
if sequence ~= '' and redis.call('HGET', epoch_record, 's') ~= sequence then return {'OTHER', current} end
-- Deleting first also lets the script write on a full Redis 6.2.
redis.call('HDEL', epoch_record, 'c')
redis.call('HSET', epoch_record, 'e', epoch, 'f', 0, 's', 0, 'id', server, 'v', format)
return {'OPEN'}
