-- reserve: set some items' shares of the memory budget. A share of 0 bytes is removed.
-- KEYS   reservations {first shard}:S
-- ARGV   limit, ttl_ms, item_and_bytes…
-- needs: allow_oom
-- flags: allow-oom
-- resend: harmless, it stores the same shares
-- ->     item…   The items whose share would exceed the limit. They keep their earlier share.
local reservations = KEYS[1]
local limit, ttl_ms = tonumber(ARGV[1]), ARGV[2]

allow_oom(reservations)
local total, refused = tonumber(redis.call('HGET', reservations, '#') or 0), {} -- '#' is the total.
for i = 3, #ARGV, 2 do
  local item, bytes = ARGV[i], tonumber(ARGV[i + 1])
  local growth = bytes - (redis.call('HGET', reservations, item) or 0)
  if growth > 0 and total + growth > limit then
    refused[#refused + 1] = item
  else
    total = total + growth
    if bytes == 0 then redis.call('HDEL', reservations, item) else redis.call('HSET', reservations, item, ARGV[i + 1]) end
  end
end
if total == 0 then
  redis.call('DEL', reservations)
else
  redis.call('HSET', reservations, '#', string.format('%.0f', total))
  redis.call('PEXPIRE', reservations, ttl_ms)
end
return refused
