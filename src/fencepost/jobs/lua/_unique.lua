-- needs: task_key
-- Releases a job's unique key. The window is 'p' (held while pending), 'r' (held until the job ends), or
-- the milliseconds for which the key stays blocked after the end.
local function release_key(q, id, window, key, now_ms)
  if window == '-' then return end
  if redis.call('HGET', q.unique, key) == id then redis.call('HDEL', q.unique, key) end
  if window ~= 'p' and window ~= 'r' then
    local until_ms, scoped = now_ms + tonumber(window), scoped_key(redis.call('HGET', q.bodies, id), key)
    redis.call('ZADD', q.remembered, digits(until_ms), 'k' .. scoped)
  end
end

-- A requeued job takes its 'pending' key back, unless another job has taken it.
local function regain_key(q, id, window, key)
  if window == 'p' then redis.call('HSETNX', q.unique, key, id) end
end

