-- read: return the counts of several items and a user's state for each.
-- KEYS   header {shard}:H:{item}…
-- ARGV   user, epochs, user_of_item…
-- needs: packed
-- flags: no-writes
-- resend: harmless, it changes nothing
-- ->     answers   A word per item: the count, after a '+' if the user likes the item. Otherwise it is
--          'miss', or 'gone' and the kind of tombstone. This reply is one string, for speed.
local epochs = ARGV[2] -- It has a word per item.

local call, answers, n = redis.call, {}, 0
for epoch in epochs:gmatch('%S+') do
  n = n + 1
  local user = ARGV[2 + n] or ARGV[1] -- It is '' if only the count is needed.
  local cached = call('HMGET', KEYS[n], '#e', '#n', '#full', user)
  if user == '' then cached[4] = '0' end
  if cached[1] ~= epoch and cached[1] == epoch .. 'p' then resolve_packed(KEYS[n], cached, epoch, {user}) end
  if cached[1] ~= epoch then
    answers[n] = 'miss'
  elseif not cached[2] then
    answers[n] = 'gone' .. tostring(call('HGET', KEYS[n], '#gone'))
  elseif cached[4] == '1' then
    answers[n] = '+' .. cached[2]
  else
    answers[n] = (cached[4] or cached[3]) and cached[2] or 'miss'
  end
end
return table.concat(answers, ' ')
