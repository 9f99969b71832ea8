-- count: return the number of jobs in each state, and the lateness of the oldest due job.
-- KEYS   due {ns:jobs:queue}:d, ready :r, claimed :c, dead :x, head :q, counts :m, claims :e
-- ARGV
-- needs: clock, record, waiting, oldest
-- resend: harmless, it is read-only
-- ->     ready due overdue running dead paused late_ms limited retrying overrunning    See QueueStats in scripts.py.
local due, ready, claimed, dead, head = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local counts, claims = KEYS[6], KEYS[7]

local _, now_ms = clock()
local late_ms = math.max(now_ms - oldest_ready_ms(ready), 0)
local first = redis.call('ZRANGE', due, 0, 0, 'WITHSCORES')[2]
if first then late_ms = math.max(late_ms, now_ms - math.floor(tonumber(first))) end
local overdue = redis.call('ZCOUNT', due, '-inf', string.format('(%.0f', now_ms + 1))
-- Jobs with limits stay in the delayed set, but count as ready once they are due.
local from, to = digits(PARKED), string.format('(%.0f', PARKED + now_ms + 1)
local limited = redis.call('ZCOUNT', due, from, to)
first = redis.call('ZRANGEBYSCORE', due, from, to, 'WITHSCORES', 'LIMIT', 0, 1)[2]
if first then late_ms = math.max(late_ms, PARKED + now_ms - first) end
-- A job has counts from its first failure until it ends, or for as long as it is dead.
local retrying = math.max(redis.call('HLEN', counts) - redis.call('ZCARD', dead), 0)
local overrunning = 0
-- The head can hold many tracebacks, so read only the values that are needed.
for _, field in ipairs(redis.call('HKEYS', head)) do
  local id = field:match('^overrun (.*)')
  if id and (redis.call('HGET', claims, id) or ''):match('^%d+') == redis.call('HGET', head, field) then
    overrunning = overrunning + 1
  end
end
return {redis.call('ZCARD', ready) + limited, redis.call('ZCARD', due) - limited, overdue,
  redis.call('ZCARD', claimed), redis.call('ZCARD', dead), redis.call('HEXISTS', head, 'paused'), digits(late_ms),
  limited, retrying, overrunning}
