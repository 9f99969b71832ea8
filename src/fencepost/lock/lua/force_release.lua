-- force_release: release the lock regardless of its holder.
-- KEYS   lock {ns:lock:name}:l, queue {ns:lock:name}:q, alive {ns:lock:name}:a,
--        record {ns:lock:name}:h
-- ARGV   channel
-- needs: now, get_holder, notify_next
-- ->     HOLDER owner fence since_ms left_ms waiters    the removed holder
-- ->     NOBODY waiters
local lock, queue, alive, record = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local channel = ARGV[1]

local attempt, fence, since_ms, owner, left_ms = get_holder(lock, record, now())
local waiters = redis.call('ZCARD', queue)
if not attempt then return {'NOBODY', waiters} end
redis.call('DEL', lock, record)
notify_next(queue, alive, channel)
return {'HOLDER', owner, fence, since_ms, left_ms, waiters}
