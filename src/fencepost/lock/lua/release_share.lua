-- release_share: release this attempt's permits, and notify the first waiter.
-- KEYS   shares {ns:kind:name}:l, queue {ns:kind:name}:q, alive {ns:kind:name}:a, ends {ns:kind:name}:e
-- ARGV   attempt, channel
-- needs: notify_next, now, update_limits, remove_share
-- flags: allow-oom
-- ->     RELEASED
-- ->     LOST
local shares, queue, alive, ends = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local attempt, channel = ARGV[1], ARGV[2]

local deadline = redis.pcall('HGET', shares, '@' .. attempt)
local was_valid = (tonumber(deadline) or 0) > now()
if not remove_share(shares, ends, attempt) then return {'LOST'} end
notify_next(queue, alive, channel)
return {was_valid and 'RELEASED' or 'LOST'}
