-- ack: remove the committed versions from the journal, and let a clean header expire again.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        since {shard}:D, tokens {shard}:G:{item}
-- ARGV   epoch, item, gone, claimed_ms, delay_ms, ttl_ms, max_age_ms, gone_ms, fence,
--        user_and_version…
-- needs: opened, now
-- flags: allow-oom
-- resend: harmless, a second call finds the entries gone
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     GONE   The item does not exist, and a tombstone was written.
-- ->     ACKED left fields   The remaining journal entries, and the size of the header.
local epoch_record, header, journal, due, since, tokens = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local epoch, item, gone = ARGV[1], ARGV[2], ARGV[3]
local claimed_ms, delay_ms = ARGV[4], ARGV[5]
local ttl_ms, max_age_ms, gone_ms = ARGV[6], ARGV[7], ARGV[8]
local fence = ARGV[9]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
-- Check the types of all keys first. A script that fails midway is not rolled back.
local cached = redis.call('HMGET', header, '#born', '#gone', '#extra')
local extra = cached[3] or 0 -- These fields do not count towards pairs_max.
redis.call('HLEN', journal) redis.call('ZSCORE', due, item) redis.call('ZSCORE', since, item)
-- A load that read SQL before this commit must not fill after it. Loads of other users may.
redis.call('HDEL', tokens, '#')
-- If SQL is later found with a lower fencing token, it was restored from a backup.
local committed = redis.call('HGET', epoch_record, 'c') or 0
if tonumber(fence) > tonumber(committed) then redis.call('HSET', epoch_record, 'c', fence) end
for i = 10, #ARGV, 1000 do -- 500 users at a time, because unpack() is limited.
  local users, done = {}, {}
  for j = i, math.min(i + 998, #ARGV), 2 do users[#users + 1] = ARGV[j] end
  local stored = redis.call('HMGET', journal, unpack(users))
  for n, user in ipairs(users) do
    if stored[n] == ARGV[i + 2 * n - 1] then done[#done + 1] = user end
  end
  if #done > 0 then redis.call('HDEL', journal, unpack(done)) end
  redis.call('HDEL', tokens, unpack(users))
end
local left = redis.call('HLEN', journal)
if gone == '1' then redis.call('UNLINK', header, tokens) end
-- Later entries need their own flush, because the item may have been created again.
if gone == '1' and left == 0 then
  redis.call('ZREM', due, item)
  redis.call('ZREM', since, item)
  redis.call('HSET', header, '#gone', cached[2] or 1, '#e', epoch)
  redis.call('PEXPIRE', header, gone_ms)
  return {'GONE'}
end
if left > 0 then
  redis.call('ZADD', due, now() + delay_ms, item)
  if claimed_ms ~= '' then redis.call('ZADD', since, 'XX', claimed_ms, item) end
  return {'ACKED', left, redis.call('HLEN', header) - extra}
end
redis.call('ZREM', due, item)
redis.call('ZREM', since, item)
if cached[2] then return {'ACKED', 0, 0} end -- A tombstone keeps its TTL.
local young = cached[1] and now() - cached[1] < tonumber(max_age_ms)
if young then redis.call('PEXPIRE', header, ttl_ms) else redis.call('UNLINK', header) end
return {'ACKED', 0, redis.call('HLEN', header) - extra}
