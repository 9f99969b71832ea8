-- count_failure: count a slow load that has failed, and restart the count's TTL.
-- KEYS   failures
-- ARGV   remember_ms
-- ->     count
local failures = KEYS[1]
local remember_ms = ARGV[1]

local count = redis.call('INCR', failures)
redis.call('PEXPIRE', failures, remember_ms)
return count
