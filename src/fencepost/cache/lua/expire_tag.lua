-- expire_tag: delete a tag's version or replace its end, and record the time.
-- KEYS   version {ns:cache:name:tag:TAG}, meta {ns:cache:name:tag:TAG}:m
-- ARGV   remember_ms, receipt, soft_token
-- needs: record_change, allow_oom
-- flags: allow-oom
-- resend: harmless, the tag is invalidated again
-- ->     INVALIDATED
local version, meta = KEYS[1], KEYS[2]
local remember_ms, receipt = ARGV[1], ARGV[2]
local soft_token = ARGV[3] -- It is empty for a hard invalidation.

local old = receipt ~= '' and redis.call('GET', version)
local current = soft_token ~= '' and redis.call('GET', version)
if current then
  allow_oom(meta)
  -- The hash includes the current version, or a resent call would bring an earlier one back.
  redis.call('SETRANGE', version, 10, '~' .. redis.sha1hex(current .. soft_token):sub(1, 11))
else
  -- A full Redis 6.2 allows a deletion, and then does not check the script's later writes.
  redis.call('DEL', version)
end
record_change(meta, remember_ms)
-- The receipt shows its caller which version it has ended, until the tag is invalidated again.
if old then
  redis.call('HSET', meta, 'receipt', receipt .. ' ' .. old)
else
  redis.call('HDEL', meta, 'receipt')
end
return {'INVALIDATED'}
