-- invalidate: drop an item's header, so that it is loaded from SQL again.
-- KEYS   header {shard}:H:{item}, tokens {shard}:G:{item}
-- ARGV
-- flags: allow-oom
-- resend: harmless, the keys are already gone
-- ->     INVALIDATED   The journal is kept.
local header, tokens = KEYS[1], KEYS[2]

-- Revoke the tokens too, so that a load in progress cannot cache what it read.
redis.call('UNLINK', header, tokens)
return {'INVALIDATED'}
