
-- Take the lock if it is free and nobody's turn comes first, and draw the next fence: greater than the
-- last one, at least ``floor`` and at least ``near_us`` (nil: this server's clock).
local function take(lock, fences, queue, alive, ended, attempt, owner, ttl_ms, floor, near_us, overtakes, stay_ms, remember_ms)
  local last, passed = (redis.call('GET', fences) or '0'):match('^(%d+) ?(%d*)$')
  local now_ms, overtaken = now(), 0
  if redis.call('EXISTS', lock, queue, ended) > 0 then -- one look, where nothing stands in the way
    -- A duplicate that was long on its way would take the lock for nobody.
    if redis.call('EXISTS', ended) == 1 then return {'ENDED'} end
    -- needs: holder, first, stay
    local by, fence, _, name = holder(lock)
    if by == attempt then -- the same attempt is the same request
      redis.call('PEXPIRE', lock, ttl_ms)
      return {'TAKEN', fence}
    end
    local head, silent_ms = first(queue, alive)
    if head and head ~= attempt then overtaken = (tonumber(passed) or 0) + 1 end
    if by or overtaken > overtakes then
      if stay_ms > 0 then stay(queue, alive, attempt, now_ms, stay_ms, 0) end
      local ahead = redis.call('ZRANK', queue, attempt) or redis.call('ZCARD', queue)
      if by then return {'HELD', redis.call('PTTL', lock), name, fence, ahead} end
      return {'HELD', silent_ms, '', '0', ahead}
    end
    redis.call('ZREM', queue, attempt)
    redis.call('ZREM', alive, attempt)
  end
  -- The clock carries the fence over a server that comes back empty, the counter over a clock that steps back.
  local fence = math.max(tonumber(last) + 1, near_us or now_ms * 1000, tonumber(floor))
  local text = string.format('%.0f', fence)
  hold(lock, attempt, text, now_ms, owner, 'PX', ttl_ms)
  remember(fences, text, overtaken, remember_ms)
  return {'TAKEN', text}
end
