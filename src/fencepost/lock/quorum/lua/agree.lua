-- agree: store the lease's final fencing token, if this server still holds the attempt's vote.
-- KEYS   lock {ns:lock:name}:l, incarnation {ns}:born, record {ns:lock:name}:h
-- ARGV   attempt, fence, max_ttl_ms, server
-- needs: now, get_holder, set_holder, extend_holder, check_quarantine
-- resend: harmless, it stores the same token
-- ->     AGREED
-- ->     LOST
-- ->     NEWBORN left_ms high since server
-- ->     MISMATCH max_ttl_ms
-- ->     NAMELESS
local lock, incarnation, record = KEYS[1], KEYS[2], KEYS[3]
local attempt, fence, max_ttl_ms, server = ARGV[1], ARGV[2], ARGV[3], ARGV[4]

local refusal, identity, high = check_quarantine(incarnation, server, max_ttl_ms)
if refusal then return refusal end
local now_ms = now()
local holder, stored, since_ms, owner = get_holder(lock, record, now_ms)
if holder ~= attempt then return {'LOST'} end
-- Never lower the token. This may be a delayed request from an earlier round.
if tonumber(fence) > tonumber(stored) then extend_holder(lock, record, attempt, fence, since_ms, owner, now_ms, 1) end
if tonumber(fence) > high then redis.call('HSET', incarnation, 'high', fence) end
return {'AGREED'}
