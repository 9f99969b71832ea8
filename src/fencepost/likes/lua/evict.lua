-- evict: drop user states from a header to bound its memory, or move them into its buckets.
-- KEYS   header {shard}:H:{item}, journal {shard}:P:{item}
-- ARGV   user…
-- needs: packed
-- flags: allow-oom
-- resend: harmless, the states are already gone
-- ->     EVICTED count
local header, journal = KEYS[1], KEYS[2]

redis.call('HLEN', journal) -- Fail on a wrong key type before writing.
local meta = redis.call('HMGET', header, '#full', '#buckets', '#room')
local full, buckets, room = meta[1], meta[2], tonumber(meta[3])
-- A header marked as full would report that an evicted liker does not like the item. This also stops
-- a background load, whose rows may be older than the evicted states.
redis.call('HDEL', header, '#full')

local function move_to_bucket(user)
  local name, wanted = bucket_of(user, buckets)
  local state, bucket = unpack(redis.call('HMGET', header, user, name))
  if not bucket then return end
  local first, last = bucket:find(wanted, 1, true)
  if state == '1' and not first then
    redis.call('HSET', header, name, bucket .. user:sub(2) .. ' ')
    room = room - #user
  elseif state == '0' and first then
    local before = bucket:sub(1, first - 1)
    redis.call('HSET', header, name, before .. bucket:sub(last))
    room = room + #user
  end
end

local count, complete = 0, full and full:find('^packed ')
for i = 1, #ARGV do
  -- Keep pending changes and metadata fields.
  if ARGV[i]:sub(1, 1) ~= '#' and redis.call('HEXISTS', journal, ARGV[i]) == 0 then
    -- Buckets that are out of use must not grow, but they must lose the id of a deleted user.
    if complete or (buckets and redis.call('HGET', header, ARGV[i]) == '0') then move_to_bucket(ARGV[i]) end
    count = count + redis.call('HDEL', header, ARGV[i])
  end
end
if buckets then redis.call('HSET', header, '#room', room, '#extra', buckets) end
-- Buckets that have outgrown their reservation are packed again after the next miss.
if complete and room >= 0 then redis.call('HSET', header, '#full', full) end
return {'EVICTED', count}
