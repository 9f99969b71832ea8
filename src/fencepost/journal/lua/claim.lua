-- claim: take the next fencing token, read the items' journals and postpone their due time.
-- KEYS   epoch_record {shard}:E, due {shard}:Q, journal {shard}:P:{item}…
-- ARGV   epoch, server, claim_ms, limit, item…
-- needs: opened, identity, now, allow_oom
-- flags: allow-oom
-- resend: harmless, a second claim takes a greater token
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     CLAIMED fence now_ms {whole user version …}…   One list per item. whole is 1 if the list
--          is its entire journal. Items beyond the limit get whole = 0 and no entries.
local epoch_record, due = KEYS[1], KEYS[2]
local epoch, server, claim_ms, limit = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
if server_changed(server) then return {'CLOSED', ''} end
allow_oom(epoch_record)

-- Read up to `limit` entries in total. Acknowledged entries are removed, so successive claims work
-- through a longer journal.
local left = limit
local function read(journal)
  if redis.call('HLEN', journal) <= left then return 1, redis.call('HGETALL', journal) end
  local cursor, found = '0', {}
  while #found == 0 and left > 0 do
    local page = redis.call('HSCAN', journal, cursor, 'COUNT', left)
    cursor, found = page[1], page[2]
    if cursor == '0' then break end
  end
  return 0, found
end

-- The token and the read must be atomic. Otherwise an older read could commit under a newer token.
local at = now()
local reply = {'CLAIMED', redis.call('HINCRBY', epoch_record, 'f', 1), at}
local last = redis.call('HGET', epoch_record, 's') or 0
redis.call('HSET', epoch_record, 'k', last) -- No flusher has seen a later entry.
for i = 3, #KEYS do
  local whole, entries = read(KEYS[i])
  local taken = math.min(#entries, 2 * left)
  local batch = {whole}
  for j = 1, taken do batch[j + 1] = entries[j] end
  left = left - taken / 2
  -- Another flusher takes over at the new due time if this one dies. Unread items stay due.
  if whole == 1 or taken > 0 then redis.call('ZADD', due, 'XX', at + claim_ms, ARGV[i + 2]) end
  reply[#reply + 1] = batch
end
return reply
