-- publish: store a loaded value if the caller still owns the lease, and release the lease.
-- KEYS   entry {ns:cache:name:key}:v, lease {ns:cache:name:key}:l, meta {ns:cache:name:key}:m
-- ARGV   token, revision, entry, ttl_ms, remember_ms, seen
-- needs: is_positive_int, newest_revision, notify
-- resend: harmless, the entry already contains the token (bytes 2-23)
-- ->     PUBLISHED
-- ->     REJECTED reason    invalidated, expired, successor or writing
-- ->     OLDER revision     the cache has seen this newer revision
local entry, lease, meta = KEYS[1], KEYS[2], KEYS[3]
local token, revision, value, ttl_ms, remember_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local seen = ARGV[6]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
local owner = redis.call('GET', lease)
if owner ~= token and redis.call('GETRANGE', entry, 2, 23) == token then return {'PUBLISHED'} end
local highest = newest_revision(entry, meta, revision)
local older = revision ~= highest and revision:match('^%d')
local writing = owner == token .. '!'  -- claim adds this mark during a write
if writing or older or owner ~= token then
  if owner and owner:sub(1, #token) == token then
    redis.call('DEL', lease)
    notify(lease)
  end
  if writing then return {'REJECTED', 'writing'} end
  if older then return {'OLDER', highest} end
  -- needs: loss_reason
  return {'REJECTED', loss_reason(token, owner, entry, seen, meta)}
end
redis.call('SET', entry, value, 'PX', ttl_ms)
redis.call('DEL', lease)
notify(lease)
-- Keep a revision floor if the entry has no revision, or may expire before replicas catch up.
if highest:match('^%d') and (highest ~= revision or tonumber(ttl_ms) < tonumber(remember_ms)) then
  redis.call('HSET', meta, 'revision', highest)
  redis.call('PEXPIRE', meta, remember_ms)
end
return {'PUBLISHED'}
