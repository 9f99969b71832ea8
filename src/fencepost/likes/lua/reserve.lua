-- reserve: set an item's share of popular_memory, and keep other loaders away for hold_ms.
-- KEYS   reservations {first shard}:M
-- ARGV   item, token, bytes, limit, hold_ms, ttl_ms
-- needs: now
-- resend: harmless, it stores the same share
-- ->     BUSY   Another loader holds the item.
-- ->     NOROOM   The total would exceed the limit. Nothing was changed.
-- ->     RESERVED   The share was stored, or removed if bytes is 0.
local reservations = KEYS[1]
local item, token, bytes, limit = ARGV[1], ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
local hold_ms, ttl_ms = ARGV[5], ARGV[6]

local stored = redis.call('HMGET', reservations, '#', item) -- '#' is the total.
local before, held_until, holder = (stored[2] or '0 0 -'):match('(%d+) (%d+) (.+)')
if holder ~= token and tonumber(held_until) > now() then return {'BUSY'} end
local total = (stored[1] or 0) - before + bytes
if total > limit and bytes > tonumber(before) then return {'NOROOM'} end
local entry = string.format('%.0f %.0f %s', bytes, now() + hold_ms, token)
redis.call('HSET', reservations, '#', string.format('%.0f', total), item, entry)
if bytes == 0 then redis.call('HDEL', reservations, item) end
redis.call('PEXPIRE', reservations, ttl_ms)
return {'RESERVED'}
