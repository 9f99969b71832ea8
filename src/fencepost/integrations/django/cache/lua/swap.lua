-- swap: replace an entry if it still contains the expected bytes.
-- KEYS   entry, changed
-- ARGV   expected, value, expiry, loaded, remember_ms
-- ->     1           the entry was replaced
-- ->     0 stored    the entry contains something else
local entry, changed = KEYS[1], KEYS[2]
local expected, value, expiry, loaded = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local remember_ms = ARGV[5] -- The time that is left of a recent deletion by pattern, or 0.

-- An empty string represents an absent key.
local stored = redis.call('GET', entry) or ''
if stored ~= expected then return {0, stored} end
if expiry == '0' then
  redis.call('DEL', entry)
elseif expiry == 'never' then
  redis.call('SET', entry, value)
elseif expiry == 'keep' then
  redis.call('SET', entry, value, 'KEEPTTL')
else
  redis.call('SET', entry, value, 'PX', expiry)
end
-- The transaction that deleted the key may not have committed yet. This lets it revoke the value.
if loaded == '1' and redis.call('EXISTS', changed) == 1 then
  redis.call('SET', changed, redis.sha1hex(value), 'KEEPTTL')
elseif remember_ms ~= '0' then
  redis.call('SET', changed, redis.sha1hex(value), 'PX', remember_ms)
end
return {1}
