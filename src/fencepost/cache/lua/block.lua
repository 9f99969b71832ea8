-- block: keep loads from storing a key or a tag while a group of them is invalidated.
-- KEYS   holder {ns:cache:name:key}:w
-- ARGV   field, seconds
-- needs: allow_oom
-- flags: allow-oom
-- resend: harmless, the block only lasts a little longer
-- ->     BEGUN state
local holder = KEYS[1] -- The write intents of a key, or the record of a tag's last invalidation.
local field, seconds = ARGV[1], ARGV[2]

allow_oom(holder)
redis.call('HSET', holder, field, string.format('%.0f', redis.call('TIME')[1] + seconds))
if redis.call('PTTL', holder) < seconds * 1000 then redis.call('EXPIRE', holder, seconds) end
return {'BEGUN', 'blocked'}
