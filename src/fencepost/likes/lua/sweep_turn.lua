-- sweep_turn: take, renew or release the lease of the sweep, and store the sweep's progress.
-- KEYS   record {first shard}:sweep
-- ARGV   mode, token, lease_ms, ttl_ms, progress
-- needs: now, allow_oom
-- flags: allow-oom
-- resend: harmless, it stores the same values
-- ->     nil   Another process has the lease, or has had it since the caller took it.
-- ->     progress   The stored progress, or an empty string.
-- mode is 'take' for a free lease, 'keep' for the caller's own, or 'force'. A lease_ms of 0 releases it.
-- An empty progress keeps the stored one. The lease only saves work: any loads may run concurrently.
local record = KEYS[1]
local mode, token, lease_ms, ttl_ms, progress = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]

local holder, expires = unpack(redis.call('HMGET', record, 'holder', 'expires'))
local at = now()
if holder ~= token then
  if mode == 'keep' then return false end
  if mode == 'take' and holder and tonumber(expires) > tonumber(at) then return false end
end
allow_oom(record)
redis.call('HSET', record, 'holder', token, 'expires', string.format('%d', at + lease_ms))
if progress ~= '' then redis.call('HSET', record, 'progress', progress) end
redis.call('PEXPIRE', record, ttl_ms)
return redis.call('HGET', record, 'progress') or ''
