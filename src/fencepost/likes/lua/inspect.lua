-- inspect: take the next fencing token and read an item's header and journal.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q
-- ARGV   epoch, item, user…
-- needs: opened, now, allow_oom, packed
-- flags: allow-oom
-- resend: harmless, a second call takes a greater token
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     INSPECTED fence listed {field value …} {user version …}   listed is 1 if a flush was
--          scheduled. The header and the journal follow. A packed header is too large to return, so
--          it is reduced to its count, the states of the given users, and the field '#packed'.
local epoch_record, header, journal, due = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local epoch, item = ARGV[1], ARGV[2]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
allow_oom(epoch_record)
local listed = redis.call('ZSCORE', due, item) and 1 or 0
local users, pending, cached = {unpack(ARGV, 3, #ARGV)}, redis.call('HGETALL', journal), nil
local states = redis.call('HMGET', header, '#e', '#n', '#full', unpack(users))
if states[1] == epoch .. 'p' then
  resolve_packed(header, states, epoch, users)
  cached = {'#e', epoch, '#n', states[2], '#packed', '1'}
  for n, user in ipairs(users) do
    if states[3 + n] then cached[#cached + 1], cached[#cached + 2] = user, states[3 + n] end
  end
else
  cached = states[1] == epoch and redis.call('HGETALL', header) or {}
end
-- A journal that is missing from the due list would never be flushed, so it is added.
if listed == 0 and #pending > 0 then redis.call('ZADD', due, now(), item) end
return {'INSPECTED', redis.call('HINCRBY', epoch_record, 'f', 1), listed, cached, pending}
