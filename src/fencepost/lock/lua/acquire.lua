-- acquire: acquire the lock and issue a fencing token, or join the queue.
-- KEYS   lock {ns:lock:name}:l, fences {ns:lock:name}:n, queue {ns:lock:name}:q,
--        alive {ns:lock:name}:a, ended {ns:lock:name}:x:attempt, record {ns:lock:name}:h
-- ARGV   attempt, owner, ttl_ms, floor, overtakes, waiter_ttl_ms, remember_ms
-- needs: is_positive_int, set_holder, save_fence, try_acquire
-- ->     TAKEN fence                     a retry returns the same token
-- ->     HELD left_ms owner fence ahead  held, or reserved for a waiter if owner is empty
-- ->     ENDED                           the attempt was already abandoned
local lock, fences, queue, alive, ended, record = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local attempt, owner, ttl_ms, floor = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local overtakes, waiter_ttl_ms, remember_ms = tonumber(ARGV[5]), tonumber(ARGV[6]), ARGV[7]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
return try_acquire(lock, record, fences, queue, alive, ended, attempt, owner, ttl_ms, floor, nil, overtakes, waiter_ttl_ms, remember_ms)
