
-- Acquire the lock unless it is held or reserved for a waiter. The new fencing token exceeds the
-- last one and is at least `floor` and `clock_us`, which defaults to the server's clock.
local function try_acquire(lock, record, fences, queue, alive, ended, attempt, owner, ttl_ms, floor, clock_us, overtakes, waiter_ttl_ms, remember_ms)
  local last, passed = (redis.call('GET', fences) or '0'):match('^(%d+) ?(%d*)$')
  local time = redis.call('TIME')
  local now_us = time[1] * 1000000 + time[2]
  local now_ms, overtaken = math.floor(now_us / 1000), 0
  if redis.call('EXISTS', lock, record, queue, ended) > 0 then -- Skipped if uncontended.
    -- A delayed request of an abandoned attempt must not acquire the lock.
    if redis.call('EXISTS', ended) == 1 then return {'ENDED'} end
    -- needs: get_holder, extend_holder, first_waiter, enqueue
    local holder, fence, since_ms, name, left_ms = get_holder(lock, record, now_ms)
    if holder == attempt then -- This is a retry after a lost reply.
      extend_holder(lock, record, attempt, fence, since_ms, name, now_ms, ttl_ms)
      return {'TAKEN', fence}
    end
    local head, head_ttl_ms = first_waiter(queue, alive)
    if head and head ~= attempt then overtaken = (tonumber(passed) or 0) + 1 end
    if holder or overtaken > overtakes then
      if waiter_ttl_ms > 0 then enqueue(queue, alive, attempt, now_ms, waiter_ttl_ms, 0) end
      local ahead = redis.call('ZRANK', queue, attempt) or redis.call('ZCARD', queue)
      if holder then return {'HELD', left_ms, name, fence, ahead} end
      return {'HELD', head_ttl_ms, '', '0', ahead}
    end
    redis.call('ZREM', queue, attempt)
    redis.call('ZREM', alive, attempt)
  end
  -- The clock keeps tokens increasing if the counter is lost or evicted. The counter does so if the
  -- clock steps back.
  local fence = math.max(tonumber(last) + 1, clock_us or now_us, tonumber(floor))
  local text = string.format('%.0f', fence)
  set_holder(lock, record, attempt, text, now_ms, owner, now_ms, ttl_ms)
  save_fence(fences, text, overtaken, remember_ms, now_us)
  return {'TAKEN', text}
end
