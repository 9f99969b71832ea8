-- mark: add, change or remove the marks of dead letters in a shard's epoch record.
-- KEYS   epoch_record {shard}:E
-- ARGV   field_and_seen_and_value…
-- needs: allow_oom
-- flags: allow-oom
-- resend: harmless, it stores the same values
-- ->     1   A field is written if it still holds `seen`, or if that is '*'. '' means absent.
local epoch_record = KEYS[1]

allow_oom(epoch_record)
for i = 1, #ARGV, 3 do
  local field, seen, value = ARGV[i], ARGV[i + 1], ARGV[i + 2]
  if seen == '*' or seen == (redis.call('HGET', epoch_record, field) or '') then
    if value == '' then redis.call('HDEL', epoch_record, field)
    else redis.call('HSET', epoch_record, field, value) end
  end
end
return 1
