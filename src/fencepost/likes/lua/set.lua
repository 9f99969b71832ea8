-- set: apply users' likes and unlikes of one item in order, where their current states are known.
-- KEYS   epoch_record {shard}:E, head {shard}:N:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        since {shard}:D, tokens {shard}:G:{item}, log {shard}:W:{item}, bucket {shard}:L:{n}:{item}…
-- ARGV   epoch, item, mask, delay_ms, ttl_ms, user_and_wanted_and_hash…
-- needs: now, head, bucket
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     MOVED mask   The item has this mask, so the keys of the buckets are wrong.
-- ->     COLD   The count or the user's state is not cached. Start a load.
-- ->     SAME count version   The user was in this state. version is empty if nothing is pending.
-- ->     DONE count version   The change is in the journal.
-- The result is one string: a reply per change between commas, or one reply for all. Each change has a
-- bucket. wanted is '1' or '0'. A call that changes nothing is journalled too, because other code may
-- have changed the row. A caller that reads the row itself avoids that by appending '?'.
local epoch_record, head, journal, due, since = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local tokens, log = KEYS[6], KEYS[7]
local epoch, item, mask, delay_ms, ttl_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local MAX_BUCKET = 8192

local current, format, seq, claimed = unpack(redis.call('HMGET', epoch_record, 'e', 'v', 's', 'k'))
if current ~= epoch then return 'CLOSED ' .. (current or '') end
local cached = read_head(head, epoch, format)
if not cached.count then return 'COLD' end
if cached.generation and cached.mask ~= tonumber(mask) then
  return 'MOVED ' .. cached.mask
end

local function read_bucket(key)
  local bucket = cached.generation and redis.call('GET', key)
  return bucket and bucket:match('^%S+') == cached.generation and bucket or false
end

-- Return a user's state from the bucket, from the journal, or from a load that no flush has revoked.
local function state_of(user, bucket, entry)
  if bucket then return find_user(bucket, user) and '1' or '0' end
  if entry then return entry:sub(1, 1) end
  return (redis.call('HGET', tokens, user) or ''):match('=' .. epoch .. ':(%d)$')
end

-- Return the entry that covers a call which changes nothing, '' if it needs none, or else false.
local function covering(user, entry, reads_row)
  if reads_row then -- The call must still reach SQL if it cancels a dead letter. See protocol/marks.py.
    return entry or redis.call('HEXISTS', epoch_record, 'x:' .. item .. ':' .. user) == 0 and ''
  end
  -- A claimed entry may be committed already, and other code may have changed the row since.
  return entry and tonumber(entry:match('%d+$')) > tonumber(claimed or 0) and entry
end

-- Read all keys before the first write. A script that fails midway is not rolled back.
local scheduled, pending = redis.call('ZSCORE', due, item), false
if not scheduled then redis.call('ZSCORE', since, item) end
local answers, buckets, written, entries, journalled, logged = {}, {}, {}, {}, {}, {}
for n = 1, #KEYS - 7 do
  local key, user, wanted = KEYS[7 + n], ARGV[3 + 3 * n], ARGV[4 + 3 * n]
  if buckets[key] == nil then buckets[key] = read_bucket(key) end
  local want, bucket, entry = wanted:sub(1, 1), buckets[key], entries[user] or redis.call('HGET', journal, user)
  local state = state_of(user, bucket, entry)
  local version = state == want and covering(user, entry, wanted ~= want)
  if state and not version then
    local change = state == want and 0 or want == '1' and 1 or -1
    -- A count column that has drifted may be lower than the number of likers.
    cached.count, seq = math.max(0, cached.count + change), (seq or 0) + 1
    version = string.format('%s:%s.%.0f', want, epoch, seq)
    entries[user], journalled[#journalled + 1], journalled[#journalled + 2] = version, user, version
    logged[#logged + 1] = want .. ' ' .. change .. ' ' .. ARGV[5 + 3 * n] .. ' ' .. user
    buckets[key] = bucket and with_state(bucket, user, want)
    written[key] = (written[key] or 0) + (bucket and #buckets[key] - #bucket or 0)
  end
  pending = pending or version and version ~= ''
  answers[n] = state and string.format('%s %d %s', state == want and 'SAME' or 'DONE', cached.count, version) or 'COLD'
end

local at = now()
if #journalled > 0 then
  -- A full server rejects only a script's first write, so nothing has changed if this fails.
  redis.call('HSET', epoch_record, 's', string.format('%.0f', seq))
  redis.call('HSET', journal, unpack(journalled))
  if format == '2' then
    for key, growth in pairs(written) do -- A bucket that has outgrown its memory is loaded again.
      local bucket = buckets[key]
      if bucket and (growth > cached.room or #bucket > MAX_BUCKET) then
        buckets[key], growth = false, growth - #bucket
      end
      cached.room = cached.room - growth
    end
    local lifetime = write_head(head, epoch, cached, ttl_ms, at)
    for key in pairs(written) do -- A bucket of an earlier load must not keep the id after an unlike.
      if buckets[key] then redis.call('SET', key, buckets[key], 'PX', lifetime) else redis.call('DEL', key) end
    end
    redis.pcall('RPUSHX', log, unpack(logged))
  else
    for user, version in pairs(entries) do redis.call('HSET', head, user, version:sub(1, 1)) end
    redis.call('HSET', head, '#n', cached.count)
    redis.call('PERSIST', head)
    redis.call('DEL', KEYS[#KEYS]) -- This is the item's head from an epoch in format 2.
  end
end
if pending and not scheduled then
  -- needs: due_time
  redis.call('ZADD', due, due_time(at, delay_ms), item)
  redis.call('ZADD', since, 'NX', at, item)
end
return table.concat(answers, ',')
