-- swap: replace an entry if it still contains the expected bytes.
-- KEYS   entry
-- ARGV   expected, value, expiry
-- ->     1           the entry was replaced
-- ->     0 stored    the entry contains something else
local entry = KEYS[1]
local expected, value, expiry = ARGV[1], ARGV[2], ARGV[3]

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
return {1}
