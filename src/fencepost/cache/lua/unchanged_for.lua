-- unchanged_for: return how long a key, a tag or the whole cache is known to be unchanged.
-- KEYS   meta {ns:cache:name:key}:m
-- ARGV   remember_ms
-- resend: harmless, it only reads
-- ->     microseconds    negative while a writer may still save
local meta = KEYS[1]
local remember_ms = ARGV[1]

local times = redis.call('HMGET', meta, 'changed', 'writing_until')
if not times[1] then return remember_ms * 1000 end
local time = redis.call('TIME')
return time[1] * 1000000 + time[2] - math.max(times[1], times[2] or 0)
