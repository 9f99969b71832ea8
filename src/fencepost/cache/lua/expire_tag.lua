-- expire_tag: delete a tag's version and record the time.
-- KEYS   version {ns:cache:name:tag:TAG}, meta {ns:cache:name:tag:TAG}:m
-- ARGV   remember_ms, receipt
-- needs: record_change
-- flags: allow-oom
-- resend: harmless, the tag is invalidated again
-- ->     INVALIDATED
local version, meta = KEYS[1], KEYS[2]
local remember_ms, receipt = ARGV[1], ARGV[2]

local old = receipt ~= '' and redis.call('GET', version)
-- A full Redis 6.2 allows a deletion, and then does not check the script's later writes.
redis.call('DEL', version)
record_change(meta, remember_ms)
-- The receipt shows its caller which version it has ended, until the tag is invalidated again.
if old then
  redis.call('HSET', meta, 'receipt', receipt .. ' ' .. old)
else
  redis.call('HDEL', meta, 'receipt')
end
return {'INVALIDATED'}
