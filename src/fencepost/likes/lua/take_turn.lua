-- take_turn: become the committer of a like cache, or queue a request for the next one.
-- KEYS   turn {first shard}:C, queue {first shard}:C:Q, receipts {first shard}:C:R
-- ARGV   token, request, turn_ms
-- ->     RECEIPT outcomes   Another committer has handled the request.
-- ->     WAIT   Another process is the committer. The request is queued, unless it is empty.
-- ->     TURN {token request …}   The caller must commit these requests too, and then call end_turn.
local turn, queue, receipts = KEYS[1], KEYS[2], KEYS[3]
local token, request, turn_ms = ARGV[1], ARGV[2], ARGV[3]

local receipt = redis.call('HGET', receipts, token)
if receipt then
  redis.call('HDEL', receipts, token)
  return {'RECEIPT', receipt}
end
if not redis.call('SET', turn, token, 'NX', 'PX', turn_ms) then
  if request ~= '' then
    redis.call('HSET', queue, token, request)
    redis.call('PEXPIRE', queue, turn_ms)
  end
  return {'WAIT'}
end
redis.call('HDEL', queue, token)
local queued = redis.call('HGETALL', queue)
redis.call('DEL', queue)
return {'TURN', queued}
