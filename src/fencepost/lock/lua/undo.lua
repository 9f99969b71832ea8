-- undo: remove an attempt's lease and queue entry, and reject its delayed requests.
-- KEYS   lock {ns:lock:name}:l, queue {ns:lock:name}:q, alive {ns:lock:name}:a,
--        ended {ns:lock:name}:x:attempt, record {ns:lock:name}:h
-- ARGV   attempt, channel, tombstone_ms
-- needs: remove_holder, notify_next
-- flags: allow-oom
-- resend: harmless, it is idempotent
-- ->     UNDONE
local lock, queue, alive, ended, record = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local attempt, channel, tombstone_ms = ARGV[1], ARGV[2], ARGV[3]

remove_holder(lock, record, attempt)
redis.pcall('ZREM', queue, attempt)
redis.pcall('ZREM', alive, attempt)
-- This waiter may have consumed a notification, so pass it on.
if redis.call('EXISTS', lock) == 0 then notify_next(queue, alive, channel) end
-- Write the tombstone last. Redis 6.2 can reject it when out of memory.
redis.pcall('SET', ended, '1', 'PX', tombstone_ms)
return {'UNDONE'}
