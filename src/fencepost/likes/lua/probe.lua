-- probe: find what would make an answer from SQL out of date.
-- KEYS   epoch_record_or_journal…
-- ARGV   epochs, users
-- flags: no-writes
-- resend: harmless, it changes nothing
-- ->     {position entry…}…   The records that are not open at their epoch, and the journals that have
--          entries. A journal comes with the entry of each of its users, or nil.
-- `epochs` is a JSON array. The keys are an epoch record per element, and then journals. `users` is a
-- JSON array with an array of fields for each of the first journals. Positions count the keys from 0.
local epochs, users = ARGV[1], ARGV[2]
epochs, users = cjson.decode(epochs), cjson.decode(users)

local call, found = redis.call, {}
for n, epoch in ipairs(epochs) do
  if call('HGET', KEYS[n], 'e') ~= epoch then found[#found + 1] = {n - 1} end
end
for first = #epochs + 1, #KEYS, 16 do -- Few journals exist, so one command usually rules out 16.
  local last = math.min(first + 15, #KEYS)
  for n = first, call('EXISTS', unpack(KEYS, first, last)) > 0 and last or 0 do
    if call('EXISTS', KEYS[n]) == 1 then
      local fields = users[n - #epochs]
      found[#found + 1] = fields and {n - 1, unpack(call('HMGET', KEYS[n], unpack(fields)))} or {n - 1}
    end
  end
end
return found
