-- begin: start a load, and return the token that its fill must present.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        tokens {shard}:G:{item}
-- ARGV   epoch, server, item, user, token, delay_ms, token_ttl_ms
-- needs: opened, identity, now
-- resend: harmless, a second call gets the stored token
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     GONE   The item has a tombstone.
-- ->     DIRTY   The header is missing and changes are pending. Flush first.
-- ->     TOKEN token field   field is '#' if the whole header must be loaded, or else the user.
local epoch_record, header, journal, due, tokens = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local epoch, server, item, user = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local token, delay_ms, token_ttl_ms = ARGV[5], ARGV[6], ARGV[7]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
if server_changed(server) then return {'CLOSED', ''} end
local cached = redis.call('HMGET', header, '#e', '#n', '#gone')
if cached[1] and cached[1] ~= epoch then redis.call('DEL', header) cached = {} end
if cached[3] then return {'GONE'} end
local field = user
if not cached[2] then
  -- SQL does not have these changes yet, so a load would undo them in the cache.
  if redis.call('HLEN', journal) > 0 then
    redis.call('ZADD', due, 'NX', now() + delay_ms, item)
    return {'DIRTY'}
  end
  field = '#'
end
redis.call('HSETNX', tokens, field, token)
redis.call('PEXPIRE', tokens, token_ttl_ms)
return {'TOKEN', redis.call('HGET', tokens, field), field}
