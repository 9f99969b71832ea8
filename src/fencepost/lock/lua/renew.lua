-- renew: extend this attempt's lease. It never recreates or shortens a lease.
-- A `new_owner` that is not empty replaces the owner.
-- KEYS   lock {ns:lock:name}:l, record {ns:lock:name}:h
-- ARGV   attempt, ttl_ms, new_owner
-- needs: is_positive_int, now, get_holder, set_holder, extend_holder
-- resend: harmless, it only extends the lease
-- ->     RENEWED
-- ->     LOST
local lock, record = KEYS[1], KEYS[2]
local attempt, ttl_ms, new_owner = ARGV[1], ARGV[2], ARGV[3]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
local now_ms = now()
-- Fast path: the lock key names this attempt, and the lease gets longer.
local held = new_owner == '' and redis.pcall('GET', lock)
if type(held) == 'string' and held:match('^(%S+) %d+ %d+ ') == attempt then
  redis.call('PEXPIRE', lock, ttl_ms) -- A full server accepts this as the first write.
  local before = redis.call('SET', record, table.concat({now_ms + ttl_ms, held}, ' '), 'GET') or ''
  if tonumber(before:match('^%d+') or '0') <= now_ms + ttl_ms then return {'RENEWED'} end
  redis.call('SET', record, before) -- The lease was longer, and the code below restores it.
end
local ok, holder, fence, since_ms, owner = pcall(get_holder, lock, record, now_ms)
if not ok or holder ~= attempt then return {'LOST'} end -- A foreign key counts as not held.
if new_owner ~= '' then owner = new_owner end
extend_holder(lock, record, attempt, fence, since_ms, owner, now_ms, ttl_ms)
return {'RENEWED'}
