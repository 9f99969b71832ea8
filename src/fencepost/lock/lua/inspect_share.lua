-- inspect_share: return the holders of permits and the number of waiters.
-- KEYS   shares {ns:kind:name}:l, queue {ns:kind:name}:q, ends {ns:kind:name}:e
-- ARGV
-- needs: now, extend_share, restore_ends, list_holders
-- flags: allow-oom
-- resend: harmless, it changes no holder
-- ->     SHARES waiters, (owner fence since_ms left_ms weight attempt)…
local shares, queue, ends = KEYS[1], KEYS[2], KEYS[3]

restore_ends(shares, ends)
return {'SHARES', redis.call('ZCARD', queue), list_holders(shares, ends, now(), '', -1)}
