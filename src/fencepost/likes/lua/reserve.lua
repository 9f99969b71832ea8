-- reserve: set some items' shares of the memory budget, and keep other loaders away for hold_ms.
-- KEYS   reservations {first shard}:M
-- ARGV   token, limit, hold_ms, ttl_ms, item_and_bytes…
-- needs: now, allow_oom
-- flags: allow-oom
-- resend: harmless, it stores the same shares
-- ->     answers   A word per item. RESERVED: the share was stored, or removed if bytes is 0. BUSY:
--          another loader holds the item. NOROOM: the total would exceed the limit.
local reservations = KEYS[1]
local token, limit, hold_ms, ttl_ms = ARGV[1], tonumber(ARGV[2]), ARGV[3], ARGV[4]

allow_oom(reservations)
local at, total = now(), tonumber(redis.call('HGET', reservations, '#') or 0) -- '#' is the total.

local function reserve(item, bytes)
  local entry = redis.call('HGET', reservations, item) or '0 0 -'
  local before, held_until, holder = entry:match('(%d+) (%d+) (.+)')
  if holder ~= token and tonumber(held_until) > at then return 'BUSY' end
  if total - before + bytes > limit and bytes > tonumber(before) then return 'NOROOM' end
  total = total - before + bytes
  redis.call('HSET', reservations, item, string.format('%.0f %.0f %s', bytes, at + hold_ms, token))
  if bytes == 0 then redis.call('HDEL', reservations, item) end
  return 'RESERVED'
end

local answers = {}
for i = 5, #ARGV, 2 do answers[#answers + 1] = reserve(ARGV[i], tonumber(ARGV[i + 1])) end
redis.call('HSET', reservations, '#', string.format('%.0f', total))
redis.call('PEXPIRE', reservations, ttl_ms)
return answers
