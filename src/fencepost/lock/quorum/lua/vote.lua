-- vote: acquire the lock on this server, unless the server is quarantined.
-- KEYS   lock {ns:lock:name}:l, fences {ns:lock:name}:n, queue {ns:lock:name}:q,
--        alive {ns:lock:name}:a, ended {ns:lock:name}:x:attempt, incarnation {ns}:born,
--        record {ns:lock:name}:h
-- ARGV   attempt, owner, ttl_ms, floor, clock_us, overtakes, waiter_ttl_ms, remember_ms, max_ttl_ms, server
-- needs: is_positive_int, set_holder, save_fence, try_acquire, check_quarantine
-- ->     TAKEN fence server              exceeds every token that this server has seen
-- ->     HELD left_ms owner fence ahead server
-- ->     ENDED                           the attempt was already abandoned
-- ->     NEWBORN left_ms high since server   the server is quarantined
-- ->     MISMATCH max_ttl_ms             the server was set up with another max_ttl
-- ->     NAMELESS                        the server cannot be identified
local lock, fences, queue, alive, ended, incarnation, record = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6], KEYS[7]
local attempt, owner, ttl_ms, floor, clock_us = ARGV[1], ARGV[2], ARGV[3], ARGV[4], tonumber(ARGV[5])
local overtakes, waiter_ttl_ms, remember_ms = tonumber(ARGV[6]), tonumber(ARGV[7]), ARGV[8]
local max_ttl_ms, server = ARGV[9], ARGV[10]

if not is_positive_int(ttl_ms) or not is_positive_int(max_ttl_ms) or tonumber(ttl_ms) > tonumber(max_ttl_ms) then
  return redis.error_reply('ERR ttl_ms must be a positive integer of at most max_ttl_ms')
end
local refusal, identity, high = check_quarantine(incarnation, server, max_ttl_ms)
if refusal then return refusal end
local minimum = string.format('%.0f', math.max(tonumber(floor), high + 1))
local reply = try_acquire(lock, record, fences, queue, alive, ended, attempt, owner, ttl_ms, minimum, clock_us, overtakes, waiter_ttl_ms, remember_ms)
if reply[1] == 'ENDED' then return reply end
if reply[1] == 'TAKEN' and tonumber(reply[2]) > high then redis.call('HSET', incarnation, 'high', reply[2]) end
reply[#reply + 1] = identity
return reply
