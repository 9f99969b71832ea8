-- release: release the lock if this attempt holds it, and notify the first waiter.
-- KEYS   lock {ns:lock:name}:l, queue {ns:lock:name}:q, alive {ns:lock:name}:a,
--        record {ns:lock:name}:h
-- ARGV   attempt, channel
-- needs: remove_holder, notify_next
-- ->     RELEASED
-- ->     LOST
local lock, queue, alive, record = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local attempt, channel = ARGV[1], ARGV[2]

if not remove_holder(lock, record, attempt) then return {'LOST'} end
notify_next(queue, alive, channel)
return {'RELEASED'}
