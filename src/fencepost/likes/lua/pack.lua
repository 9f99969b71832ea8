-- pack: store the next buckets of a background load. The last piece makes the header complete.
-- KEYS   header {shard}:H:{item}
-- ARGV   token, first, buckets, allowance, room, bucket…
-- resend: harmless, a second call is refused
-- ->     REFUSED   The header was dropped, a state was evicted, or an earlier piece was lost.
-- ->     PACKING buckets   The number of buckets stored so far.
-- ->     COMPLETE   The header now holds every liker.
local header = KEYS[1]
local token, first, buckets, allowance, room = ARGV[1], ARGV[2], tonumber(ARGV[3]), ARGV[4], ARGV[5]

if redis.call('HGET', header, '#full') ~= token .. ' ' .. first then return {'REFUSED'} end
local fields, stored = {'#buckets', buckets, '#room', room}, tonumber(first)
for i = 6, #ARGV do
  fields[#fields + 1], fields[#fields + 2] = string.format('#%d', stored), ARGV[i]
  stored = stored + 1
end
if stored < buckets then
  redis.call('HSET', header, '#full', string.format('%s %d', token, stored), '#extra', buckets + allowance, unpack(fields))
  return {'PACKING', stored}
end
redis.call('HSET', header, '#full', 'packed ' .. buckets, '#extra', buckets, unpack(fields))
return {'COMPLETE'}
