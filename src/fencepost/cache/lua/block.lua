-- block: keep loads from storing keys or tags while a group is invalidated, or end that with 0 seconds.
-- KEYS   first {ns:cache:name:key}:w, further…
-- ARGV   field, seconds
-- needs: allow_oom, set_block
-- flags: allow-oom
-- resend: harmless, the block only lasts a little longer
-- ->     BEGUN state
local first = KEYS[1]
local field, seconds = ARGV[1], ARGV[2]

allow_oom(first)
local now = redis.call('TIME')[1]
-- A holder has the write intents of a key, or the record of a tag's last invalidation.
for _, holder in ipairs(KEYS) do
  if seconds == '0' then redis.call('HDEL', holder, field) else set_block(holder, field, seconds, now) end
end
return {'BEGUN', 'blocked'}
