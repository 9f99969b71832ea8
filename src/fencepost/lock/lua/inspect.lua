-- inspect: return the holder of the lock and the number of waiters.
-- KEYS   lock {ns:lock:name}:l, queue {ns:lock:name}:q, record {ns:lock:name}:h
-- ARGV
-- needs: now, get_holder
-- resend: harmless, it changes nothing
-- ->     HOLDER owner fence since_ms left_ms waiters
-- ->     NOBODY waiters
local lock, queue, record = KEYS[1], KEYS[2], KEYS[3]

local attempt, fence, since_ms, owner, left_ms = get_holder(lock, record, now())
local waiters = redis.call('ZCARD', queue)
if not attempt then return {'NOBODY', waiters} end
return {'HOLDER', owner, fence, since_ms, left_ms, waiters}
