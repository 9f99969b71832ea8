-- force_release_share: remove the holder with the given fencing token, or all holders.
-- KEYS   shares {ns:kind:name}:l, queue {ns:kind:name}:q, alive {ns:kind:name}:a, ends {ns:kind:name}:e
-- ARGV   channel, fence
-- needs: notify_next, now, update_limits, remove_share, extend_share, restore_ends, list_holders
-- flags: allow-oom
-- ->     SHARES waiters, (owner fence since_ms left_ms weight attempt)…    the removed holders
local shares, queue, alive, ends = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local channel, fence = ARGV[1], ARGV[2]

restore_ends(shares, ends)
local waiters, found = redis.call('ZCARD', queue), list_holders(shares, ends, now(), fence, -1)
for _, share in ipairs(found) do remove_share(shares, ends, share[6]) end
if #found > 0 then notify_next(queue, alive, channel) end
return {'SHARES', waiters, found}
