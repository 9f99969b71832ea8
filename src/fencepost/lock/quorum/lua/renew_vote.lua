-- renew_vote: extend this attempt's vote. With `rejoin`, also restore a missing vote.
-- KEYS   lock {ns:lock:name}:l, ended {ns:lock:name}:x:attempt, incarnation {ns}:born,
--        record {ns:lock:name}:h
-- ARGV   attempt, owner, ttl_ms, fence, rejoin, max_ttl_ms, server
-- needs: is_positive_int, now, get_holder, set_holder, extend_holder, check_quarantine
-- resend: harmless, it only extends the lease
-- ->     KEPT server
-- ->     JOINED                          the missing vote was restored
-- ->     LOST
-- ->     NEWBORN left_ms high since server
-- ->     MISMATCH max_ttl_ms
-- ->     NAMELESS
local lock, ended, incarnation, record = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local attempt, owner, ttl_ms, fence, rejoin = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]
local max_ttl_ms, server = ARGV[6], ARGV[7]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
-- A quarantined server must not renew. Its stored vote may predate a vote that it lost.
local refusal, identity, high = check_quarantine(incarnation, server, max_ttl_ms)
if refusal then return refusal end
local now_ms = now()
local holder, stored, since_ms = get_holder(lock, record, now_ms)
if holder == attempt then
  extend_holder(lock, record, attempt, stored, since_ms, owner, now_ms, ttl_ms)
  return {'KEPT', identity}
end
if holder or rejoin ~= '1' or redis.call('EXISTS', ended) == 1 then return {'LOST'} end
set_holder(lock, record, attempt, fence, now_ms, owner, now_ms, ttl_ms)
if tonumber(fence) > high then redis.call('HSET', incarnation, 'high', fence) end
return {'JOINED'}
