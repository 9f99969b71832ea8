-- set: like or unlike an item for one user, if the user's current state is cached.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        since {shard}:D
-- ARGV   epoch, item, user, wanted, delay_ms
-- needs: now
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     COLD   The state is not cached, or the item has a tombstone. Start a load.
-- ->     SAME count version   The user was in this state. version is '' if nothing is pending for the user.
-- ->     DONE count version   The change is in the journal. This reply is one string, for speed.
-- wanted is '1' or '0'. A call that changes nothing is journalled too, because other code may have changed
-- the row. A caller that reads the row itself avoids that by appending '?'.
local epoch_record, header, journal, due, since = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local epoch, item, user, wanted, delay_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local want = wanted:sub(1, 1)

local current = redis.call('HGET', epoch_record, 'e')
if current ~= epoch then return {'CLOSED', current or ''} end
local cached = redis.call('HMGET', header, '#e', '#n', '#full', user)
if cached[1] == epoch .. 'p' then
  -- needs: packed
  resolve_packed(header, cached, epoch, {user})
end
if cached[1] and cached[1] ~= epoch then return {'COLD'} end
local count, state = cached[2], cached[4] or (cached[3] and '0')
if not state then return {'COLD'} end
local scheduled = redis.call('ZSCORE', due, item)
if state ~= want then
  -- A count column that has drifted may be lower than the number of likers.
  count = string.format('%d', math.max(0, count + (want == '1' and 1 or -1)))
else
  -- needs: repeated
  local pending = covering_entry(epoch_record, journal, item, user, wanted ~= want)
  if pending and pending ~= '' and not scheduled then redis.call('ZADD', due, now() + delay_ms, item) end
  if pending then return {'SAME', tonumber(count), pending} end
end
-- Check the types of all keys first. A script that fails midway is not rolled back.
if not scheduled then redis.call('HLEN', journal) redis.call('ZSCORE', since, item) end
-- A full server rejects only a script's first write, so nothing has changed if this fails.
local seq = redis.call('HINCRBY', epoch_record, 's', 1)
local version = string.format('%s:%s.%d', want, epoch, seq)
redis.call('HSET', journal, user, version)
redis.call('HSET', header, user, want, '#n', count)
if not scheduled then
  -- needs: due_time
  local at = now()
  redis.call('ZADD', due, due_time(at, delay_ms), item)
  redis.call('ZADD', since, 'NX', at, item)
  -- A dirty header must not expire, because a reload would miss the pending changes.
  redis.call('PERSIST', header)
end
if state == want then return {'SAME', tonumber(count), version} end
return 'DONE ' .. count .. ' ' .. version
