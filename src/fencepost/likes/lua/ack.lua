-- ack: remove the committed versions from the items' journals, and let clean headers expire again.
-- KEYS   epoch_record {shard}:E, due {shard}:Q, since {shard}:D, header_journal_and_tokens…
-- ARGV   epoch, ttl_ms, max_age_ms, gone_ms, fence, items
-- needs: opened, now, due_time
-- flags: allow-oom
-- resend: harmless, a second call finds the entries gone
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     ACKED left fields …   For each item, its remaining journal entries and the fields of its
--          header that count towards pairs_max. `items` is a JSON array; see ItemAck in acks.py.
local epoch_record, due, since = KEYS[1], KEYS[2], KEYS[3]
local epoch, ttl_ms, max_age_ms, gone_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local fence, items = ARGV[5], ARGV[6]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
-- Check the types of the keys first. A script that fails midway is not rolled back.
redis.call('ZCARD', due) redis.call('ZCARD', since)
local at, clean = now(), {}

local function acknowledge(header, journal, tokens, item, gone, claimed_ms, delay_ms, entries)
  local cached, left = redis.call('HMGET', header, '#born', '#gone', '#extra'), redis.call('HLEN', journal)
  local extra = cached[3] or 0 -- These fields do not count towards pairs_max.
  -- A load that read SQL before this commit must not fill after it. Loads of other users may.
  redis.call('HDEL', tokens, '#')
  for first = 0, #entries - 1, 500 do -- unpack() is limited.
    local users, done = {}, {}
    for n = 1, math.min(500, #entries - first) do users[n] = entries[first + n][1] end
    local stored = redis.call('HMGET', journal, unpack(users))
    for n, user in ipairs(users) do
      if stored[n] == entries[first + n][2] then done[#done + 1] = user end
    end
    if #done > 0 then left = left - redis.call('HDEL', journal, unpack(done)) end
    redis.call('HDEL', tokens, unpack(users))
  end
  if gone == '1' then redis.call('UNLINK', header, tokens) end
  -- Later entries need their own flush, because the item may have been created again.
  if gone == '1' and left == 0 then
    clean[#clean + 1] = item
    redis.call('HSET', header, '#gone', cached[2] or 1, '#e', epoch)
    redis.call('PEXPIRE', header, gone_ms)
    return 0, 0
  end
  if left > 0 then
    redis.call('ZADD', due, due_time(at, delay_ms), item)
    if claimed_ms ~= '' then redis.call('ZADD', since, 'XX', claimed_ms, item) end
    return left, redis.call('HLEN', header) - extra
  end
  clean[#clean + 1] = item
  if cached[2] then return 0, 0 end -- A tombstone keeps its TTL.
  local young = cached[1] and at - cached[1] < tonumber(max_age_ms)
  if young then redis.call('PEXPIRE', header, ttl_ms) else redis.call('UNLINK', header) end
  return 0, redis.call('HLEN', header) - extra
end

local reply, failure = {'ACKED'}, nil
for n, arguments in ipairs(cjson.decode(items)) do
  -- An item with a key of the wrong type must not keep the others in the journal.
  local ok, left, fields = pcall(acknowledge, KEYS[3 * n + 1], KEYS[3 * n + 2], KEYS[3 * n + 3], unpack(arguments))
  if ok then reply[2 * n], reply[2 * n + 1] = left, fields else failure = left.err or left end
end
if #clean > 0 then redis.call('ZREM', due, unpack(clean)) redis.call('ZREM', since, unpack(clean)) end
-- If SQL is later found with a lower fencing token, it was restored from a backup.
local committed = redis.call('HGET', epoch_record, 'c') or 0
if tonumber(fence) > tonumber(committed) then redis.call('HSET', epoch_record, 'c', fence) end
return failure and redis.error_reply(failure) or reply
