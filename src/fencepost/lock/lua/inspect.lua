-- inspect: return the holder of the lock and the number of waiters.
-- KEYS   lock {ns:lock:name}:l, queue {ns:lock:name}:q
-- ARGV
-- needs: get_holder
-- resend: harmless, it changes nothing
-- ->     HOLDER owner fence since_ms left_ms waiters
-- ->     NOBODY waiters
local lock, queue = KEYS[1], KEYS[2]

local attempt, fence, since_ms, owner = get_holder(lock)
local waiters = redis.call('ZCARD', queue)
if not attempt then return {'NOBODY', waiters} end
return {'HOLDER', owner, fence, since_ms, redis.call('PTTL', lock), waiters}
