-- end_turn: store the outcomes of queued requests, and let the next committer start.
-- KEYS   turn {first shard}:C, queue {first shard}:C:Q, receipts {first shard}:C:R
-- ARGV   token, turn_ms, token_and_outcomes…
-- resend: harmless, it stores the same outcomes and releases only the caller's turn
-- ->     1   Waiting processes were notified, if there are any.
local turn, queue, receipts = KEYS[1], KEYS[2], KEYS[3]
local token, turn_ms = ARGV[1], ARGV[2]

local notify = #ARGV > 2
if notify then
  -- A process that has stopped waiting leaves its receipt behind. Losing one only causes a retry.
  if redis.call('HLEN', receipts) > 1000 then redis.call('UNLINK', receipts) end
  redis.pcall('HSET', receipts, unpack(ARGV, 3, #ARGV)) -- A full server must still end the turn.
  redis.call('PEXPIRE', receipts, turn_ms)
end
if redis.call('GET', turn) == token then
  redis.call('DEL', turn)
  notify = notify or redis.call('EXISTS', queue) == 1
end
if notify then redis.pcall('PUBLISH', turn, '*') end -- Waiters also poll.
return 1
