-- inspect: take the next fencing token, and read an item's count, its journal and some users' states.
-- KEYS   epoch_record {shard}:E, head {shard}:N:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        bucket {shard}:L:{n}:{item}…
-- ARGV   epoch, item, mask, user…
-- needs: now, allow_oom, head, bucket
-- flags: allow-oom
-- resend: harmless, a second call takes a greater token
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     INSPECTED fence listed count {user state …} {user version …}   listed is 1 if a flush was
--          scheduled, and count is -1 if the item is not cached. Each user has a bucket, and is left
--          out if that is not in use.
local epoch_record, head, journal, due = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local epoch, item, mask = ARGV[1], ARGV[2], ARGV[3]

local current, format = unpack(redis.call('HMGET', epoch_record, 'e', 'v'))
if current ~= epoch then return {'CLOSED', current or ''} end
allow_oom(epoch_record)
local listed, pending = redis.call('ZSCORE', due, item) and 1 or 0, redis.call('HGETALL', journal)
local cached, states = read_head(head, epoch, format), {}
for n = 1, cached.count and cached.generation and cached.mask == tonumber(mask) and #KEYS - 4 or 0 do
  local bucket, user = redis.call('GET', KEYS[4 + n]), ARGV[3 + n]
  if bucket and bucket:match('^%S+') == cached.generation then
    states[#states + 1], states[#states + 2] = user, find_user(bucket, user) and '1' or '0'
  end
end
-- A journal that is missing from the due list would never be flushed, so it is added.
if listed == 0 and #pending > 0 then redis.call('ZADD', due, now(), item) end
return {'INSPECTED', redis.call('HINCRBY', epoch_record, 'f', 1), listed, cached.count or -1, states, pending}
