-- probe: find what would make an answer from SQL out of date.
-- KEYS   epoch_record_or_journal…
-- ARGV   epochs
-- flags: no-writes
-- resend: harmless, it changes nothing
-- ->     position…   The records that are not open at their epoch, and the journals that have entries.
-- `epochs` is a JSON array. The keys are an epoch record per element, and then journals. Positions count
-- the keys from 0.
local epochs = ARGV[1]
epochs = cjson.decode(epochs)

local call, found = redis.call, {}
for n, epoch in ipairs(epochs) do
  if call('HGET', KEYS[n], 'e') ~= epoch then found[#found + 1] = n - 1 end
end
for n = #epochs + 1, #KEYS do
  if call('EXISTS', KEYS[n]) == 1 then found[#found + 1] = n - 1 end
end
return found
