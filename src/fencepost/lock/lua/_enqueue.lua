
-- Add a waiter at the end of its rank, or refresh the expiry of its existing entry.
local function enqueue(queue, alive, attempt, now_ms, waiter_ttl_ms, rank)
  if not redis.call('ZSCORE', queue, attempt) then
    -- The score is the rank's base plus the time. It must increase even if the clock steps back.
    local rank_start, next_rank = rank * 4e15, (rank + 1) * 4e15
    local last = redis.call('ZREVRANGEBYSCORE', queue, next_rank, '-inf', 'WITHSCORES', 'LIMIT', 0, 1)[2]
    redis.call('ZADD', queue, math.max(tonumber(last or '0') + 1, now_ms * 1000 + rank_start), attempt)
  end
  redis.call('ZADD', alive, now_ms + waiter_ttl_ms, attempt)
  -- Both keys disappear after the last waiter has gone.
  redis.call('PEXPIRE', queue, waiter_ttl_ms * 2)
  redis.call('PEXPIRE', alive, waiter_ttl_ms * 2)
end
