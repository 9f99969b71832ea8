-- begin: start a load, and return the token that its fill must present.
-- KEYS   epoch_record {shard}:E, header {shard}:H:{item}, journal {shard}:P:{item}, due {shard}:Q,
--        tokens {shard}:G:{item}
-- ARGV   epoch, server, item, user, token, delay_ms, token_ttl_ms, other_user…
-- needs: opened, identity, now
-- resend: harmless, a second call gets the stored token
-- ->     CLOSED epoch   The shard is not open at this epoch.
-- ->     GONE   The item has the tombstone of forget.lua.
-- ->     DIRTY   The header is missing and changes are pending. Flush first.
-- ->     TOKEN token field   field is '#' if the whole header must be loaded. Otherwise it is the
--          first user, and token has a word per user.
local epoch_record, header, journal, due, tokens = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local epoch, server, item, user = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local token, delay_ms, token_ttl_ms = ARGV[5], ARGV[6], ARGV[7]

local refusal = closed(epoch_record, epoch)
if refusal then return refusal end
if server_changed(server) then return {'CLOSED', ''} end
local cached = redis.call('HMGET', header, '#e', '#n', '#gone')
if cached[1] == epoch .. 'p' then cached[1] = epoch end -- The header is packed.
if cached[1] and cached[1] ~= epoch then redis.call('UNLINK', header) cached = {} end
-- An item that was merely missing is looked up again, because its insert may have committed since.
if cached[3] == '2' then return {'GONE'} end
local fields = {user, unpack(ARGV, 8, #ARGV)}
if not cached[2] then
  -- SQL does not have these changes yet, so a load would undo them in the cache.
  if redis.call('HLEN', journal) > 0 then
    redis.call('ZADD', due, 'NX', now() + delay_ms, item)
    return {'DIRTY'}
  end
  fields = {'#'}
end
-- Failed loads leave their tokens behind. Revoking tokens is always safe.
if redis.call('HLEN', tokens) > 10000 then redis.call('UNLINK', tokens) end
local issued, flat = redis.call('HMGET', tokens, unpack(fields)), {}
for n, field in ipairs(fields) do
  issued[n] = issued[n] or token -- Concurrent loads share a token, so that one of them succeeds.
  flat[2 * n - 1], flat[2 * n] = field, issued[n]
end
redis.call('HSET', tokens, unpack(flat))
redis.call('PEXPIRE', tokens, token_ttl_ms)
return {'TOKEN', table.concat(issued, ' '), fields[1]}
