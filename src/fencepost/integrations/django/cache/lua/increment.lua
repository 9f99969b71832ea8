-- increment: add to an existing integer and keep its TTL.
-- KEYS   entry
-- ARGV   delta
-- ->     total    as a string, because Lua would round a large number
-- ->     nil      the entry is absent or not an integer, or the sum overflows
local entry = KEYS[1]
local delta = ARGV[1]

if redis.call('EXISTS', entry) == 0 then return false end
if type(redis.pcall('INCRBY', entry, delta)) ~= 'number' then return false end
return redis.call('GET', entry)
