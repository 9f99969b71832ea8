-- set: store a value that the caller knows to be current, and revoke loads in progress.
-- KEYS   entry {ns:cache:name:key}:v, lease {ns:cache:name:key}:l, meta {ns:cache:name:key}:m,
--        intents {ns:cache:name:key}:w
-- ARGV   token, revision, entry, ttl_ms, remember_ms
-- needs: is_positive_int, newest_revision, record_change
-- ->     PUBLISHED
-- ->     OLDER revision
local entry, lease, meta, intents = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local token, revision, value, ttl_ms, remember_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
local in_use = redis.call('EXISTS', lease, intents) > 0
local highest = newest_revision(entry, meta, revision)
if revision ~= highest and revision:match('^%d') then return {'OLDER', highest} end
-- A concurrent writer may still save and then crash, so the entry must expire with its intent.
local left = in_use and redis.call('PTTL', intents) or 0
if left > 0 and left < tonumber(ttl_ms) then ttl_ms = left end
-- A full server rejects only the first write of a script, so this must come first.
redis.call('SET', entry, value, 'PX', ttl_ms)
if in_use or highest:match('^%d') then
  -- needs: notify, revoke
  revoke(lease, meta, intents, highest, remember_ms)
end
record_change(meta, remember_ms)
return {'PUBLISHED'}
