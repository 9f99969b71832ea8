-- set_many: apply several users' changes to one item in order, as set.lua would.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        since {shard}:D
-- ARGV   epoch, item, delay_ms, user_and_want…
-- needs: opened, now, due_time, packed, repeated
-- ->     answers   A reply of set.lua per change, or a single reply that applies to all.
local epoch_record, header, journal, due, since = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local epoch, item, delay_ms = ARGV[1], ARGV[2], ARGV[3]
local users, answers = {}, {}
for i = 4, #ARGV, 2 do users[#users + 1] = ARGV[i] end

local refusal = closed(epoch_record, epoch)
if refusal then return {refusal} end
local cached = redis.call('HMGET', header, '#e', '#n', '#full', unpack(users))
if cached[1] == epoch .. 'p' then resolve_packed(header, cached, epoch, users) end
if cached[1] and cached[1] ~= epoch then return {{'COLD'}} end
if not cached[2] then return {{'COLD'}} end
-- Check the types of all keys first. A script that fails midway is not rolled back.
local scheduled = redis.call('ZSCORE', due, item)
if not scheduled then redis.call('HLEN', journal) redis.call('ZSCORE', since, item) end
local seq = redis.call('HINCRBY', epoch_record, 's', #users) - #users
local count, states, versions = tonumber(cached[2]), {}, {}
local header_args, journal_args, pending = {}, {}, false
local function record(user, want, n)
  local last = #journal_args
  states[user], versions[user] = want, string.format('%s:%s.%.0f', want, epoch, seq + n)
  header_args[last + 1], header_args[last + 2] = user, want
  journal_args[last + 1], journal_args[last + 2] = user, versions[user]
  return versions[user]
end
for n, user in ipairs(users) do
  local want = ARGV[3 + 2 * n]:sub(1, 1)
  local state = states[user] or cached[3 + n] or (cached[3] and '0')
  if not state then
    answers[n] = {'COLD'}
  elseif state ~= want then
    count = math.max(0, count + (want == '1' and 1 or -1))
    answers[n] = {'DONE', count, record(user, want, n)}
  else
    local reads_row = ARGV[3 + 2 * n] ~= want
    local entry = versions[user] or covering_entry(epoch_record, journal, item, user, reads_row)
    answers[n] = {'SAME', count, entry or record(user, want, n)}
    pending = pending or answers[n][3] ~= ''
  end
end
if #journal_args > 0 then
  redis.call('HSET', journal, unpack(journal_args))
  redis.call('HSET', header, '#n', count, unpack(header_args))
  pending = true
end
if pending and not scheduled then
  local at = now()
  redis.call('ZADD', due, due_time(at, delay_ms), item)
  redis.call('ZADD', since, 'NX', at, item)
  redis.call('PERSIST', header) -- A reload would miss the pending changes.
end
return answers
