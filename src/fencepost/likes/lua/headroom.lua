-- headroom: return the bytes that loads may add to the server that stores a key.
-- KEYS   epoch_record {shard}:E
-- ARGV   share
-- flags: no-writes
-- resend: harmless, it changes nothing
-- ->     bytes   What is left of `share` of maxmemory, or -1 if the server evicts or shows no limit.
local epoch_record = KEYS[1] -- It only selects the server.
local share = ARGV[1]

local info = redis.pcall('INFO', 'memory')
if type(info) ~= 'string' or not info:find('maxmemory_policy:noeviction') then return -1 end
local limit, used = tonumber(info:match('maxmemory:(%d+)')), tonumber(info:match('used_memory:(%d+)'))
if not limit or not used or limit == 0 then return -1 end
return math.max(0, math.floor(limit * share - used))
