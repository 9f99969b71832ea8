-- sweep_share: remove the holders whose permits have expired.
-- KEYS   shares {ns:kind:name}:l, ends {ns:kind:name}:e
-- ARGV
-- needs: now, update_limits, remove_share, extend_share, restore_ends, remove_expired
-- flags: allow-oom
-- resend: harmless, it is idempotent
-- ->     1   no holder remains
-- ->     0   some permits are still held
local shares, ends = KEYS[1], KEYS[2]

remove_expired(shares, ends, now())
return 1 - redis.call('EXISTS', shares)
