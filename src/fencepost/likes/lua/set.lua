-- set: apply users' changes to one item in order, where their current states are known.
-- KEYS   epoch_record {shard}:E, head {shard}:N:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        since {shard}:D, tokens {shard}:G:{item}, log {shard}:W:{item}, bucket {shard}:L:{n}:{item}…
-- ARGV   epoch, item, mask, delay_ms, ttl_ms, user_and_wanted_and_hash…
-- needs: now, head, bucket, kinds
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     MOVED mask   The item has this mask, so the keys of the buckets are wrong.
-- ->     COLD   The count or the user's state is not cached. Start a load.
-- ->     SAME count version   The user was in this state. version is empty if nothing is pending.
-- ->     DONE count version [outgrown]   The change is in the journal. With the last word, the user's
--          bucket had no room for it and was dropped.
-- ->     KINDS code count state version [outgrown]   Replaces SAME and DONE, its code, for reactions.
-- ->     LIMIT scope limit   The reaction would exceed this number of kinds. Nothing has changed.
-- The result is one string: a reply per change between commas, or one reply for all. Each change has a
-- bucket. wanted is a change; see pending.py. A call that changes nothing is journalled too, because other
-- code may have changed the row. A caller that reads the row itself avoids that by appending '?'.
local epoch_record, head, journal, due, since = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local tokens, log = KEYS[6], KEYS[7]
local epoch, item, mask, delay_ms, ttl_ms = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4], ARGV[5]
local MAX_BUCKET = 8192

local current, format, seq, claimed = unpack(redis.call('HMGET', epoch_record, 'e', 'v', 's', 'k'))
if current ~= epoch then return 'CLOSED ' .. (current or '') end
local cached = read_head(head, epoch, format)
if not cached.count then return 'COLD' end
if cached.generation and cached.mask ~= mask then return 'MOVED ' .. cached.mask end
-- Branches on `kinds` cost a like less than calls of functions would. The keys are those of format 2.
local kinds = format == '3' and load_kinds()
if kinds then format, with_state = '2', kinds.with_state end

-- A script that fails midway is not rolled back, and a full server rejects only its first write. That
-- write goes to the journal. Each other key has been read by then, or may have any type.
if #KEYS > 8 then redis.call('HLEN', tokens) end
local scheduled = redis.call('ZRANK', due, item)
if not scheduled then redis.call('ZRANK', since, item) end
local at = now()
local lifetime = cached.generation and lifetime_of(cached, ttl_ms, at)

-- Return a bucket if it belongs to the head's load.
local function read_bucket(key)
  if not cached.generation then return nil end
  if cached.ids then return from_inline(cached.ids) end
  local bucket = redis.pcall('GET', key)
  if type(bucket) == 'string' and bucket:match('^%S+') == cached.generation then return bucket end
end

-- Return a user's state from the bucket, the journal, or a load that no flush has revoked.
local function state_of(user, bucket)
  if bucket then return kinds and kinds.find(bucket, user) or (find_user(bucket, user) and '1' or '0') end
  local entry = redis.call('HGET', journal, user)
  if entry and not kinds then return entry:sub(1, 1) end
  local loaded = (redis.call('HGET', tokens, user) or ''):match('=' .. epoch .. ':(.+)$')
  return kinds and kinds.state(loaded, entry) or loaded
end

-- Return the entry that covers a call which changes nothing, '' if it needs none, or else nil.
local function covering_entry(user, reads_row)
  local entry = redis.call('HGET', journal, user)
  if reads_row and entry then return entry end
  if reads_row then
    -- The call must still reach SQL if it cancels a dead letter. See protocol/marks.py.
    if redis.call('HEXISTS', epoch_record, 'x:' .. item .. ':' .. user) == 0 then return '' end
  end
  -- A claimed entry may be committed already, and other code may have changed the row since.
  if entry and tonumber(entry:match('%d+$')) > tonumber(claimed or 0) then return entry end
end

-- Store a user's state in the bucket, or else drop the bucket. Return whether it had no room.
local function write_bucket(key, bucket, user, want)
  local changed = bucket and with_state(bucket, user, want)
  if changed and #changed - #bucket <= cached.room and #changed <= MAX_BUCKET then
    cached.room = cached.room + #bucket - #changed
    if cached.ids then
      cached.ids = to_inline(changed)
      return not cached.ids
    end
    redis.call('SET', key, changed, 'PX', lifetime)
    return false
  end
  -- A bucket of an earlier load is dropped too, because it must not keep the id.
  cached.room = cached.room + #(bucket or '')
  redis.call('DEL', key)
  cached.ids = nil
  return bucket ~= nil
end

local answers = {}
local pending = false
local journalled = false
-- Each change is written at once. Tables that collected the writes would cost more than the commands.
for n = 1, #KEYS - 7 do
  local key = KEYS[7 + n]
  local user, wanted = unpack(ARGV, 3 + 3 * n, 4 + 3 * n)
  local want = kinds and wanted:match('^[^?]+') or wanted:sub(1, 1)
  local reads_row = wanted ~= want
  local bucket = read_bucket(key)
  local state = state_of(user, bucket)
  local click = kinds and state and kinds.click(want, state, cached.count, redis.call('HGET', journal, user))
  local refusal = not state and 'COLD' or click and click.refusal
  local is_repeat = state == want
  if click then is_repeat = click.is_repeat end
  local version = is_repeat and covering_entry(user, reads_row)
  local outgrown = ''

  if not refusal and not version then
    local change = click and click.steps or state == want and '0' or want == '1' and '1' or '-1'
    -- A count column that has drifted may be lower than the number of likers.
    cached.count = click and click.count or math.max(0, cached.count + change)
    seq = (seq or 0) + 1
    version = string.format('%s:%s.%d', click and click.pending or want, epoch, seq)
    redis.call('HSET', journal, user, version)
    journalled = true
    if format == '2' then
      if write_bucket(key, bucket, user, want) then outgrown = ' outgrown' end
      redis.pcall('RPUSHX', log, want .. ' ' .. change .. ' ' .. ARGV[5 + 3 * n] .. ' ' .. user)
    else
      redis.call('HSET', head, user, want, '#n', cached.count)
      redis.call('PERSIST', head)
      redis.call('DEL', key) -- This is the item's head from an epoch in format 2.
    end
  end
  if version and version ~= '' then pending = true end
  local code = state == (click and click.state or want) and 'SAME' or 'DONE'
  if click then -- Only a like's caller knows the new state.
    answers[n] = refusal or string.format('KINDS %s %s %s %s%s', code, click.count, click.state, version, outgrown)
  else
    answers[n] = refusal or string.format('%s %d %s%s', code, cached.count, version, outgrown)
  end
end

if journalled then
  redis.call('HSET', epoch_record, 's', string.format('%d', seq))
  if format == '2' then write_head(head, epoch, cached, lifetime) end
end
if pending and not scheduled then
  -- needs: due_time, wake
  redis.call('ZADD', due, due_time(at, delay_ms), item)
  redis.call('ZADD', since, 'NX', at, item)
  local commits_itself = ARGV[#ARGV - 1]:sub(-1) == '?' -- Such a caller needs no flusher.
  if not commits_itself then wake(due) end
end
return table.concat(answers, ',')
