-- set: apply users' likes and unlikes of one item in order, where their current states are known.
-- KEYS   epoch_record {shard}:E, head {shard}:N:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        since {shard}:D, tokens {shard}:G:{item}, log {shard}:W:{item}, bucket {shard}:L:{n}:{item}…
-- ARGV   epoch, item, mask, delay_ms, ttl_ms, user_and_wanted_and_hash…
-- needs: now, head, bucket
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     MOVED mask   The item has this mask, so the keys of the buckets are wrong.
-- ->     COLD   The count or the user's state is not cached. Start a load.
-- ->     SAME count version   The user was in this state. version is empty if nothing is pending.
-- ->     DONE count version [outgrown]   The change is in the journal. With the last word, the user's
--          bucket had no room for it and was dropped.
-- The result is one string: a reply per change between commas, or one reply for all. Each change has a
-- bucket. wanted is '1' or '0'. A call that changes nothing is journalled too, because other code may
-- have changed the row. A caller that reads the row itself avoids that by appending '?'.
local epoch_record, head, journal, due, since = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local tokens, log = KEYS[6], KEYS[7]
local epoch, item, mask, delay_ms, ttl_ms = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4], ARGV[5]
local MAX_BUCKET = 8192

local current, format, seq, claimed = unpack(redis.call('HMGET', epoch_record, 'e', 'v', 's', 'k'))
if current ~= epoch then return 'CLOSED ' .. (current or '') end
local cached = read_head(head, epoch, format)
if not cached.count then return 'COLD' end
if cached.generation and cached.mask ~= mask then return 'MOVED ' .. cached.mask end

-- A script that fails midway is not rolled back, and a full server rejects only its first write. That
-- write goes to the journal. Each other key has been read by then, or may have any type.
if #KEYS > 8 then redis.call('HLEN', tokens) end
local scheduled = redis.call('ZRANK', due, item)
if not scheduled then redis.call('ZRANK', since, item) end
local at, answers, pending, journalled = now(), {}, false, false
local lifetime = cached.generation and lifetime_of(cached, ttl_ms, at)

-- Each change is written at once. Tables that collected the writes would cost more than the commands.
for n = 1, #KEYS - 7 do
  local key, user, wanted = KEYS[7 + n], ARGV[3 + 3 * n], ARGV[4 + 3 * n]
  local want, bucket = wanted:sub(1, 1), cached.generation and redis.pcall('GET', key)
  bucket = type(bucket) == 'string' and bucket:match('^%S+') == cached.generation and bucket
  local state = bucket and (find_user(bucket, user) and '1' or '0')
  local entry = (not state or state == want) and redis.call('HGET', journal, user)
  state = state or entry and entry:sub(1, 1)
  -- The last source is a load that no flush has revoked.
  state = state or (redis.call('HGET', tokens, user) or ''):match('=' .. epoch .. ':(%d)$')

  local outgrown = ''
  local version = false -- The entry that covers a call which changes nothing, or '' if it needs none.
  if state == want and wanted ~= want then
    -- The call must still reach SQL if it cancels a dead letter. See protocol/marks.py.
    version = entry or redis.call('HEXISTS', epoch_record, 'x:' .. item .. ':' .. user) == 0 and ''
  elseif state == want then
    -- A claimed entry may be committed already, and other code may have changed the row since.
    version = entry and tonumber(entry:match('%d+$')) > tonumber(claimed or 0) and entry
  end

  if state and not version then
    local change = state == want and '0' or want == '1' and '1' or '-1'
    -- A count column that has drifted may be lower than the number of likers.
    cached.count, seq, journalled = math.max(0, cached.count + change), (seq or 0) + 1, true
    version = string.format('%s:%s.%d', want, epoch, seq)
    redis.call('HSET', journal, user, version)
    if format == '2' then
      local changed = bucket and with_state(bucket, user, want)
      if changed and #changed - #bucket <= cached.room and #changed <= MAX_BUCKET then
        cached.room = cached.room + #bucket - #changed
        redis.call('SET', key, changed, 'PX', lifetime)
      else -- It has outgrown its memory, or is from an earlier load and must not keep the id.
        outgrown = changed and ' outgrown' or ''
        cached.room = cached.room + #(bucket or '')
        redis.call('DEL', key)
      end
      redis.pcall('RPUSHX', log, want .. ' ' .. change .. ' ' .. ARGV[5 + 3 * n] .. ' ' .. user)
    else
      redis.call('HSET', head, user, want, '#n', cached.count)
      redis.call('PERSIST', head)
      redis.call('DEL', key) -- This is the item's head from an epoch in format 2.
    end
  end
  pending = pending or version and version ~= ''
  local code = state == want and 'SAME' or 'DONE'
  answers[n] = state and string.format('%s %d %s%s', code, cached.count, version, outgrown) or 'COLD'
end

if journalled then
  redis.call('HSET', epoch_record, 's', string.format('%d', seq))
  if format == '2' then write_head(head, epoch, cached, lifetime) end
end
if pending and not scheduled then
  -- needs: due_time
  redis.call('ZADD', due, due_time(at, delay_ms), item)
  redis.call('ZADD', since, 'NX', at, item)
end
return table.concat(answers, ',')
