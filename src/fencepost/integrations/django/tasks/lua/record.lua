-- record: store a task's call and one of its attempts, and return the whole record.
-- KEYS   record
-- ARGV   call, fence, attempt, ttl_ms, earlier…
-- flags: allow-oom
-- resend: harmless, the same fields are written again
-- ->     fields    alternating names and values
local record = KEYS[1]
local call, fence, attempt, ttl_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4]

-- A sender can arrive after the worker, and must then keep the TTL that the worker chose.
if redis.call('HSET', record, 'call', call) == 0 and attempt == '' then
  return redis.call('HGETALL', record)
end
if attempt ~= '' then redis.call('HSET', record, fence, attempt) end
-- Each earlier attempt is a fence and its shortened value. An empty value deletes the attempt.
for i = 5, #ARGV, 2 do
  if ARGV[i + 1] == '' then redis.call('HDEL', record, ARGV[i]) else redis.call('HSET', record, ARGV[i], ARGV[i + 1]) end
end
-- Read the fields first, because a TTL of 0 deletes the record.
local fields = redis.call('HGETALL', record)
redis.call('PEXPIRE', record, ttl_ms)
return fields
