-- stamp: return a tag's version, creating it or extending its TTL as needed.
-- KEYS   version {ns:cache:name:tag:TAG}, meta {ns:cache:name:tag:TAG}:m
-- ARGV   new_version, ttl_ms
-- needs: is_positive_int
-- resend: harmless, the version already exists
-- ->     version
local version, meta = KEYS[1], KEYS[2]
local new_version, ttl_ms = ARGV[1], ARGV[2]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
local current = redis.call('GET', version)
if not current then
  -- needs: is_blocked
  -- An entry with a version that was never stored is a miss.
  if is_blocked(meta) then return new_version end
  redis.call('SET', version, new_version, 'PX', ttl_ms)
  return new_version
end
if redis.call('PTTL', version) < tonumber(ttl_ms) then redis.call('PEXPIRE', version, ttl_ms) end
return current
