-- ack: remove a saved version from the journal and start its entry's TTL.
-- KEYS   epoch_record {shard}:E, entry {shard}:key:v, journal {shard}:key:j, due {shard}:Q, since {shard}:D,
--        meta {shard}:key:m
-- ARGV   epoch, key, version, claimed_ms, delay_ms, remember_ms
-- needs: opened, now, due_time, record_change, allow_oom
-- flags: allow-oom
-- resend: harmless, the journal is already gone
-- ->     CLOSED epoch
-- ->     ACKED left    1 if a newer value is waiting for the next flush
local epoch_record, entry, journal, due, since, meta = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local epoch, key, version = ARGV[1], ARGV[2], ARGV[3]
local claimed_ms, delay_ms, remember_ms = ARGV[4], ARGV[5], ARGV[6]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
allow_oom(epoch_record)
record_change(meta, remember_ms) -- The source changed with the save, and not with the put.
local record = redis.call('HMGET', journal, 'version', 'entry', 'fresh_ms', 'ttl_ms')
if record[1] and record[1] ~= version then
  redis.call('ZADD', due, due_time(now(), delay_ms), key)
  redis.call('ZADD', since, 'XX', claimed_ms, key)
  return {'ACKED', 1}
end
redis.call('ZREM', due, key)
redis.call('ZREM', since, key)
if not record[1] then
  -- The journal was lost. An entry whose fresh_until (bytes 43-55) marks it unsaved would never
  -- expire.
  if redis.pcall('GETRANGE', entry, 43, 55) == '9999999999999' then redis.call('DEL', entry) end
  return {'ACKED', 0}
end
redis.call('DEL', journal)
-- The TTL counts from the claim, because the source may have changed right after the save. Bytes
-- 2-23 are the entry's token, and fresh_until starts at byte 43.
local left_ms = claimed_ms + record[4] - now()
if redis.pcall('GETRANGE', entry, 2, 23) == record[2]:sub(3, 24) and left_ms > 0 then
  redis.call('SETRANGE', entry, 43, string.format('%013.0f', claimed_ms + record[3]))
  redis.call('PEXPIRE', entry, string.format('%.0f', left_ms))
else
  redis.call('DEL', entry)
end
return {'ACKED', 0}
