-- undo_share: remove an attempt's permits and queue entry, and reject its delayed requests.
-- KEYS   shares {ns:kind:name}:l, queue {ns:kind:name}:q, alive {ns:kind:name}:a,
--        ended {ns:kind:name}:x:attempt, ends {ns:kind:name}:e
-- ARGV   attempt, channel, tombstone_ms
-- needs: notify_next, update_limits, remove_share
-- flags: allow-oom
-- resend: harmless, it is idempotent
-- ->     UNDONE
local shares, queue, alive, ended, ends = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local attempt, channel, tombstone_ms = ARGV[1], ARGV[2], ARGV[3]

remove_share(shares, ends, attempt)
redis.pcall('ZREM', queue, attempt)
redis.pcall('ZREM', alive, attempt)
-- This waiter may have consumed a notification or blocked the waiters behind it.
notify_next(queue, alive, channel)
-- Write the tombstone last. Redis 6.2 can reject it when out of memory.
redis.pcall('SET', ended, '1', 'PX', tombstone_ms)
return {'UNDONE'}
