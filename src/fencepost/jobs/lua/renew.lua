-- renew: extend the leases of valid claims, and confirm that the worker received them.
-- KEYS   claimed {ns:jobs:queue}:c, claims :e, known :k, expiries :i
-- ARGV   worker, turn, held…
-- needs: clock, full
-- flags: allow-oom
-- resend: harmless, leases are extended from the current time
-- ->     codes    One code per claim (id, epoch, lease_ms): R renewed, L lost.
local claimed, claims, known, expiries = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local worker, turn = ARGV[1], ARGV[2]

local _, now_ms = clock()
local codes = {}
allow_writes_when_full(known)
if tonumber(redis.call('HGET', known, worker) or '0') < tonumber(turn) then
  redis.call('HSET', known, worker, turn)
end
for i = 3, #ARGV, 3 do
  local id, epoch, lease_ms = ARGV[i], ARGV[i + 1], tonumber(ARGV[i + 2])
  local claim = redis.call('HGET', claims, id)
  local valid = claim and claim:match('^%d+') == epoch
  local until_text = digits(now_ms + lease_ms)
  -- GT prevents a renewal from shortening the lease.
  if valid then redis.call('ZADD', claimed, 'XX', 'GT', until_text, id) end
  -- The handler of a cancelled job has no claim, but keeps its share.
  if not claim then redis.call('ZADD', expiries, 'XX', until_text, 's' .. id) end
  codes[#codes + 1] = valid and 'R' or 'L'
end
return table.concat(codes)
