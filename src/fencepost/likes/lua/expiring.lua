-- expiring: find the items whose likers are not cached, or not for long enough.
-- KEYS   head {shard}:N:{item}…
-- ARGV   epoch, min_ttl_ms
-- flags: no-writes
-- resend: harmless, it changes nothing
-- ->     position…   The positions of those heads, from 0.
local epoch, min_ttl_ms = ARGV[1], tonumber(ARGV[2])

local function lasts(head)
  if redis.call('PTTL', head) < min_ttl_ms then return false end
  local stored = redis.pcall('GET', head)
  if type(stored) ~= 'string' then return false end
  local stamp, generation = stored:match('^(%d+) %S+ %d+ (%S+)')
  return stamp == epoch and generation ~= '0'
end

local positions = {}
for n = 1, #KEYS do
  if not lasts(KEYS[n]) then positions[#positions + 1] = n - 1 end
end
return positions
