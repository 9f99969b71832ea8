-- clock: return the time of the server that holds a key.
-- KEYS   key
-- ARGV
-- resend: harmless, it only reads
-- ->     microseconds
local key = KEYS[1] -- It only selects the node of a cluster.

local time = redis.call('TIME')
return time[1] * 1000000 + time[2]
