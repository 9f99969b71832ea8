-- fill: store a value that its caller has loaded after a miss, and note that in a recent change record.
-- KEYS   entry, changed
-- ARGV   value, expiry, owners, remember_ms
-- ->     1
local entry, changed = KEYS[1], KEYS[2]
local value, expiry, owners = ARGV[1], ARGV[2], ARGV[3]
local remember_ms = ARGV[4] -- Unless it is 0, the value counts as a change too.

if expiry == 'never' then redis.call('SET', entry, value) else redis.call('SET', entry, value, 'PX', expiry) end
local note = redis.call('GET', changed)
if note then
  local digest = redis.sha1hex(value)
  -- A bare digest shows that get_or_set has loaded the same value, which every repeat must remove.
  if note ~= digest then note = digest .. ' ' .. owners end
end
if remember_ms ~= '0' then
  redis.call('SET', changed, note or '', 'PX', remember_ms)
elseif note then
  redis.call('SET', changed, note, 'KEEPTTL')
end
return 1
