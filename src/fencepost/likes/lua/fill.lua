-- fill: cache a snapshot if its token is valid. `states` is a JSON array of users and states.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, tokens {shard}:G:{item}
-- ARGV   epoch, token, field, count, full, ttl_ms, gone_ms, states
-- needs: opened, now
-- resend: harmless, cached states are never overwritten
-- ->     CLOSED epoch   The snapshot is from another epoch.
-- ->     REFUSED   The snapshot may be out of date.
-- ->     DIRTY   Changes are pending. Flush first.
-- ->     GONE   count was empty, so the item does not exist.
-- ->     FILLED fields   The header's fields that count towards pairs_max.
local epoch_record, header, journal, tokens = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local epoch, token, field = ARGV[1], ARGV[2], ARGV[3]
local count, full, ttl_ms, gone_ms = ARGV[4], ARGV[5], ARGV[6], ARGV[7]
local states = ARGV[8]
states = cjson.decode(states)

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
local meta, clean = redis.call('HMGET', header, '#n', '#gone', '#extra'), redis.call('HLEN', journal) == 0
local cached, tombstone = meta[1], meta[2]
-- The token of '#' covers all states. Otherwise each user has a token.
local fields, valid, n = {field}, {}, 0
if field ~= '#' then
  for i = 3, #states, 2 do fields[#fields + 1] = states[i] end
end
local stored = redis.call('HMGET', tokens, unpack(fields))
for presented in token:gmatch('%S+') do
  n = n + 1
  if stored[n] == presented then valid[fields[n]] = true end
end
if not next(valid) then
  if tombstone and count == '' then return {'GONE'} end -- Another load had the same result.
  return {'REFUSED'}
end
if count == '' then
  if not clean then return {'DIRTY'} end -- the flush will find the item gone
  if cached and field == '#' then return {'REFUSED'} end -- Another load has found the item.
  redis.call('UNLINK', header, tokens)
  redis.call('HSET', header, '#gone', 1, '#e', epoch)
  redis.call('PEXPIRE', header, gone_ms)
  return {'GONE'}
end
if not cached then
  if not clean then return {'DIRTY'} end
  if field ~= '#' then return {'REFUSED'} end -- A user's token does not protect the count.
  redis.call('HSET', header, '#e', epoch, '#n', count, '#born', now())
  if tombstone then redis.call('HDEL', header, '#gone') end
  redis.call('PEXPIRE', header, ttl_ms)
end
-- The flag precedes the states, because the server searches a small hash from its start.
if full == '1' then redis.call('HSET', header, '#full', 1, '#e', epoch) end
if not cached then
  for i = 1, #states, 2000 do -- unpack() is limited.
    redis.call('HSET', header, unpack(states, i, math.min(i + 1999, #states)))
  end
else
  for i = 1, #states, 2 do
    if valid['#'] or valid[states[i]] then redis.call('HSETNX', header, states[i], states[i + 1]) end
  end
end
-- The header may have taken its count from a column that has drifted.
if cached and full == '1' then
  local all, likers = redis.call('HGETALL', header), 0
  for i = 1, #all, 2 do
    if all[i + 1] == '1' and all[i]:sub(1, 1) ~= '#' then likers = likers + 1 end
  end
  redis.call('HSET', header, '#n', likers)
end
-- Tokens that stayed would make memory grow with the number of viewers.
if field ~= '#' then redis.call('HDEL', tokens, unpack(fields)) end
return {'FILLED', redis.call('HLEN', header) - (meta[3] or 0)}
