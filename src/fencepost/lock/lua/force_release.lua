-- force_release: take the lock from whoever holds it; an operator's verb.
-- KEYS   lock {ns:lock:name}:l, queue {ns:lock:name}:q, alive {ns:lock:name}:a
-- ARGV   channel
-- needs: holder, call_next
-- ->     HOLDER owner fence since_ms left_ms waiters    who held it
-- ->     NOBODY waiters
local lock, queue, alive = KEYS[1], KEYS[2], KEYS[3]
local channel = ARGV[1]

local attempt, fence, since_ms, owner = holder(lock)
local left_ms, waiters = redis.call('PTTL', lock), redis.call('ZCARD', queue)
if not attempt then return {'NOBODY', waiters} end
redis.call('DEL', lock)
call_next(queue, alive, channel)
return {'HOLDER', owner, fence, since_ms, left_ms, waiters}
