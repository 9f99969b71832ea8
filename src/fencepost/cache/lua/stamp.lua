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
if current then
  if redis.call('PTTL', version) < tonumber(ttl_ms) then redis.call('PEXPIRE', version, ttl_ms) end
  -- A soft invalidation leaves this character. Without it, any block's invalidation is yet to come.
  if current:sub(11, 11) ~= '~' then return current end
end
-- needs: is_blocked
if is_blocked(meta) then
  -- An entry with a version that was never stored is a miss, or stale if only the end differs.
  return current and current:sub(1, 11) .. '-----------' or new_version
end
if not current then redis.call('SET', version, new_version, 'PX', ttl_ms) end
return current or new_version
