-- set_many: like or unlike one item for several users, one after the other, each as `set` does it.
-- KEYS   opening {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        since {shard}:D
-- ARGV   epoch, item, delay_ms, user_and_want…
-- needs: opened, now, owe
-- ->     answers   one a user, in order, as `set` gives it; or a single one for all
local opening, header, journal, due, since = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local epoch, item, delay_ms = ARGV[1], ARGV[2], ARGV[3]
local users, answers = {}, {}
for i = 4, #ARGV, 2 do users[#users + 1] = ARGV[i] end

local refusal = closed(opening, epoch)
if refusal then return {refusal} end
local known = redis.call('HMGET', header, '#e', '#n', '#full', unpack(users))
if known[1] and known[1] ~= epoch then return {{'COLD'}} end
if not known[2] then return {{'COLD'}} end
-- All that is written below is looked at first, as in `set`; the first write may be refused for want of memory.
local waits = redis.call('ZSCORE', due, item)
if not waits then redis.call('HLEN', journal) redis.call('ZSCORE', since, item) end
local seq = redis.call('HINCRBY', opening, 's', #users) - #users
local count, states, versions = tonumber(known[2]), {}, {}
local header_words, journal_words, owed = {}, {}, false
for n, user in ipairs(users) do
  local want, last = ARGV[3 + 2 * n], #journal_words
  local state = states[user] or known[3 + n] or (known[3] and '0')
  if not state then
    answers[n] = {'COLD'}
  elseif state == want then
    answers[n] = {'SAME', count, versions[user] or redis.call('HGET', journal, user) or ''}
    owed = owed or answers[n][3] ~= ''
  else
    count = count + (want == '1' and 1 or -1)
    states[user], versions[user] = want, string.format('%s:%s.%.0f', want, epoch, seq + n)
    header_words[last + 1], header_words[last + 2] = user, want
    journal_words[last + 1], journal_words[last + 2] = user, versions[user]
    answers[n] = {'DONE', count, versions[user]}
  end
end
if #journal_words > 0 then
  redis.call('HSET', journal, unpack(journal_words))
  redis.call('HSET', header, '#n', count, unpack(header_words))
  owed = true
end
if owed and not waits then owe(header, due, since, item, delay_ms) end
return answers
