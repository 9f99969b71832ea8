-- evict: drop user states from a header to bound its memory.
-- KEYS   header {shard}:H:{item}, journal {shard}:P:{item}
-- ARGV   user…
-- flags: allow-oom
-- resend: harmless, the states are already gone
-- ->     EVICTED count
local header, journal = KEYS[1], KEYS[2]

redis.call('HLEN', journal) -- Fail on a wrong key type before writing.
-- A header marked as full would report that an evicted liker does not like the item.
redis.call('HDEL', header, '#full')
local count = 0
for i = 1, #ARGV do
  -- Keep pending changes and metadata fields.
  if ARGV[i]:sub(1, 1) ~= '#' and redis.call('HEXISTS', journal, ARGV[i]) == 0 then
    count = count + redis.call('HDEL', header, ARGV[i])
  end
end
return {'EVICTED', count}
