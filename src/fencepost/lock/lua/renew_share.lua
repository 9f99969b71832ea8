-- renew_share: extend this attempt's permits. It never recreates or shortens a lease.
-- A `new_owner` that is not empty replaces the owner.
-- KEYS   shares {ns:kind:name}:l, ends {ns:kind:name}:e
-- ARGV   attempt, ttl_ms, new_owner
-- needs: is_positive_int, now, extend_share, restore_ends
-- flags: allow-oom
-- resend: harmless, it only extends the lease
-- ->     RENEWED
-- ->     LOST
local shares, ends = KEYS[1], KEYS[2]
local attempt, ttl_ms, new_owner = ARGV[1], ARGV[2], ARGV[3]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
local deadline = redis.call('HGET', shares, '@' .. attempt)
local now_ms, end_ms = now(), tonumber(deadline or '0')
-- An expired holder is lost, even if it has not been removed yet.
if end_ms <= now_ms or redis.call('HEXISTS', shares, attempt) == 0 then return {'LOST'} end
-- A no-op write: when out of memory, Redis 6.2 rejects a script whose first write can allocate.
redis.call('ZREM', ends, '')
restore_ends(shares, ends)
if end_ms < now_ms + ttl_ms then extend_share(shares, ends, attempt, now_ms, ttl_ms) end
if new_owner ~= '' then
  redis.call('HSET', shares, attempt, redis.call('HGET', shares, attempt):match('^%d+ %d+ %d+ %d+ ') .. new_owner)
end
return {'RENEWED'}
