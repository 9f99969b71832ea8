-- fill: cache a snapshot if its token is valid. `states` is a JSON array of users and states.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, tokens {shard}:G:{item}
-- ARGV   epoch, token, field, count, full, ttl_ms, gone_ms, states
-- needs: opened, now
-- resend: harmless, cached states are never overwritten
-- ->     CLOSED epoch   The snapshot is from another epoch.
-- ->     REFUSED   The snapshot may be out of date.
-- ->     DIRTY   Changes are pending. Flush first.
-- ->     GONE   count was empty, so the item does not exist.
-- ->     FILLED fields   The new size of the header.
local epoch_record, header, journal, tokens = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local epoch, token, field = ARGV[1], ARGV[2], ARGV[3]
local count, full, ttl_ms, gone_ms = ARGV[4], ARGV[5], ARGV[6], ARGV[7]
local states = ARGV[8]
states = cjson.decode(states)

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
if redis.call('HGET', tokens, field) ~= token then return {'REFUSED'} end
local cached, clean = redis.call('HGET', header, '#n'), redis.call('HLEN', journal) == 0
if count == '' then
  if not clean then return {'DIRTY'} end -- the flush will find the item gone
  if cached and field == '#' then return {'REFUSED'} end -- Another load has found the item.
  redis.call('DEL', header, tokens)
  redis.call('HSET', header, '#gone', 1, '#e', epoch)
  redis.call('PEXPIRE', header, gone_ms)
  return {'GONE'}
end
if not cached then
  if not clean then return {'DIRTY'} end
  if field ~= '#' then return {'REFUSED'} end -- A user's token does not protect the count.
  redis.call('HSET', header, '#e', epoch, '#n', count, '#born', now())
  redis.call('PEXPIRE', header, ttl_ms)
end
for i = 1, #states, 2 do redis.call('HSETNX', header, states[i], states[i + 1]) end
if full == '1' then redis.call('HSET', header, '#full', 1) end
return {'FILLED', redis.call('HLEN', header)}
