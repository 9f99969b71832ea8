-- pack_begin: start a background load of all likers of a cached item.
-- KEYS   header {shard}:H:{item}
-- ARGV   epoch, token, allowance
-- ->     REFUSED   The item is not cached at this epoch.
-- ->     COMPLETE   The header already holds every liker.
-- ->     PACKING buckets   The number of buckets from an earlier load, which must be overwritten.
local header = KEYS[1] -- This call is never resent. A delayed copy could restore a revoked token.
local epoch, token, allowance = ARGV[1], ARGV[2], ARGV[3]

local cached = redis.call('HMGET', header, '#e', '#n', '#full', '#buckets')
if not cached[2] then return {'REFUSED'} end
if cached[1] ~= epoch and cached[1] ~= epoch .. 'p' then return {'REFUSED'} end
if cached[3] and (cached[1] == epoch or cached[3]:find('^packed ')) then return {'COMPLETE'} end
local buckets = tonumber(cached[4]) or 0
-- An eviction would stop the load, so the header may exceed pairs_max by the allowance.
local extra = buckets + allowance
redis.call('HSET', header, '#e', epoch .. 'p', '#full', token .. ' 0', '#extra', extra)
return {'PACKING', buckets}
