-- join: take the result of a load that is not cached, wait for that load, or start it.
-- KEYS   lease {ns:cache:name:key}:m:DIGEST:lease, result {ns:cache:name:key}:m:DIGEST:result
-- ARGV   offer, changed_us, arrived_us, lease_ms
-- resend: harmless, the offer already owns the lease
-- ->     VALUE result
-- ->     WAIT left_ms offer
-- ->     WON
-- ->     LOST    no load can serve the caller, and lease_ms is 0
local lease, result = KEYS[1], KEYS[2]
local offer, lease_ms = ARGV[1], ARGV[4]
local changed_us, arrived_us = tonumber(ARGV[2]), tonumber(ARGV[3])

-- Both keys begin with two times: the start of the loader's transaction, and of its load.
local function serves_caller(record)
  local began_us, started_us = record:match('^(%d+),(%d+);')
  return began_us and tonumber(began_us) > changed_us and tonumber(started_us) > arrived_us
end

local owner = redis.call('GET', lease)
if owner == offer then return {'WON'} end
local value = redis.call('GET', result)
if value and serves_caller(value) then return {'VALUE', value} end
if owner and serves_caller(owner) then return {'WAIT', redis.call('PTTL', lease), owner} end
if lease_ms == '0' then return {'LOST'} end
redis.call('SET', lease, offer, 'PX', lease_ms)
return {'WON'}
