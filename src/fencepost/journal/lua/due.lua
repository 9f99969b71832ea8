-- due: list the items that are due for a flush, by the server's clock.
-- KEYS   due {shard}:Q
-- ARGV   limit, longest_ms
-- needs: now
-- resend: harmless, it changes nothing
-- ->     wait_ms item…   wait_ms is the time until another item is due, or -1 if there is none.
local due = KEYS[1]
local limit, longest_ms = tonumber(ARGV[1]), tonumber(ARGV[2])

if redis.call('ZCARD', due) == 0 then return {-1} end -- Most shards of a quiet site are empty.
local at = now()
local items = redis.call('ZRANGEBYSCORE', due, '-inf', at, 'LIMIT', 0, limit)
if #items < limit then
  -- A due time this far ahead means that the clock was set back, so the item is overdue.
  local ahead = string.format('(%.0f', at + longest_ms)
  local late = redis.call('ZRANGEBYSCORE', due, ahead, '+inf', 'LIMIT', 0, limit - #items)
  for i = 1, #late do items[#items + 1] = late[i] end
end
local later = redis.call('ZRANGEBYSCORE', due, string.format('(%.0f', at), '+inf', 'WITHSCORES', 'LIMIT', 0, 1)
local wait_ms = later[2] and later[2] - at or -1
table.insert(items, 1, wait_ms) -- unpack() is limited to 8,000 values.
return items
