-- status: return the state of one job.
-- KEYS   bodies {ns:jobs:queue}:b, due :d, ready :r, claims :e, counts :m, dead :x, result {ns:jobs:queue}:R:id
-- ARGV   id
-- needs: clock, record, waiting
-- resend: harmless, it is read-only
-- ->     ENDED outcome            The outcome starts with D (done) or C (cancelled).
-- ->     RUNNING claim counts     See _claim.lua for the claim format.
-- ->     DUE ms counts
-- ->     READY counts
-- ->     DEAD ms counts
-- ->     GONE                     The job never existed, or its result is no longer stored.
local bodies, due, ready, claims, counts, dead = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local result = KEYS[7]
local id = ARGV[1]

local ended = redis.call('GET', result)
if redis.call('HEXISTS', bodies, id) == 0 then
  if ended then return {'ENDED', ended} end
  return {'GONE'}
end
local tried = redis.call('HGET', counts, id) or ''
local claim = redis.call('HGET', claims, id)
if claim then return {'RUNNING', claim, tried} end
local at_ms = redis.call('ZSCORE', due, id)
if at_ms and tonumber(at_ms) >= PARKED then
  local _, now_ms = clock()
  if at_ms - PARKED < now_ms + 1 then return {'READY', tried} end
  at_ms = digits(math.floor(at_ms - PARKED))
end
if at_ms then return {'DUE', at_ms, tried} end
if redis.call('ZSCORE', ready, id) then return {'READY', tried} end
at_ms = redis.call('ZSCORE', dead, id)
if at_ms then return {'DEAD', at_ms, tried} end
return {'GONE'}
