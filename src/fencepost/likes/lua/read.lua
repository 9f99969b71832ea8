-- read: return the counts of several items, and the states of some users for each.
-- KEYS   header {shard}:H:{item}…
-- ARGV   epochs, readers
-- needs: packed
-- flags: no-writes
-- resend: harmless, it changes nothing
-- ->     answers   A word per item, in one string. It is one answer for all the item's users, or an
--          answer for each between commas. An answer is the count, after a '+' if the user likes the
--          item. A '?' precedes the count if the user's state is not cached. Otherwise the answer is
--          'miss', or 'gone' and the kind of tombstone.
-- Both arguments are JSON arrays, with an element per item or one for all items. An element of `readers`
-- is an array of fields. The field '#' asks only for the count.
local epochs, readers = ARGV[1], ARGV[2]
epochs, readers = cjson.decode(epochs), cjson.decode(readers)

local function answer_each(cached, users)
  local count, liked, unknown, each = cached[2], '+' .. cached[2], '?' .. cached[2], {}
  for n = 1, #users do
    local known = cached[3 + n] or cached[3] or users[n] == '#'
    each[n] = cached[3 + n] == '1' and liked or known and count or unknown
  end
  return table.concat(each, ',')
end

local call, unpack, keys, answers = redis.call, unpack, KEYS, {}
for n = 1, #keys do
  local epoch, users = epochs[n] or epochs[1], readers[n] or readers[1]
  local cached = call('HMGET', keys[n], '#e', '#n', '#full', unpack(users))
  if cached[1] ~= epoch and cached[1] == epoch .. 'p' then resolve_packed(keys[n], cached, epoch, users) end
  if cached[1] ~= epoch then
    answers[n] = 'miss'
  elseif not cached[2] then
    answers[n] = 'gone' .. tostring(call('HGET', keys[n], '#gone'))
  else
    answers[n] = cached[2] -- Usually none of the users likes the item.
    for at = 4, #cached do
      if (cached[at] or cached[3] and '0') ~= '0' then answers[n] = answer_each(cached, users) break end
    end
  end
end
return table.concat(answers, ' ')
