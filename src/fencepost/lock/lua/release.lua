-- release: release the lock if this attempt holds it, and notify the first waiter.
-- KEYS   lock {ns:lock:name}:l, queue {ns:lock:name}:q, alive {ns:lock:name}:a
-- ARGV   attempt, channel
-- needs: is_holder, notify_next
-- ->     RELEASED
-- ->     LOST
local lock, queue, alive = KEYS[1], KEYS[2], KEYS[3]
local attempt, channel = ARGV[1], ARGV[2]

if not is_holder(lock, attempt) then return {'LOST'} end
redis.call('DEL', lock)
notify_next(queue, alive, channel)
return {'RELEASED'}
