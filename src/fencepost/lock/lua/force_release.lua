-- force_release: release the lock regardless of its holder.
-- KEYS   lock {ns:lock:name}:l, queue {ns:lock:name}:q, alive {ns:lock:name}:a
-- ARGV   channel
-- needs: get_holder, notify_next
-- ->     HOLDER owner fence since_ms left_ms waiters    the removed holder
-- ->     NOBODY waiters
local lock, queue, alive = KEYS[1], KEYS[2], KEYS[3]
local channel = ARGV[1]

local attempt, fence, since_ms, owner = get_holder(lock)
local left_ms, waiters = redis.call('PTTL', lock), redis.call('ZCARD', queue)
if not attempt then return {'NOBODY', waiters} end
redis.call('DEL', lock)
notify_next(queue, alive, channel)
return {'HOLDER', owner, fence, since_ms, left_ms, waiters}
