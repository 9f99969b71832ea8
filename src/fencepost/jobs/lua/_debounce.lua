-- A job with the limit 'd' runs only after its predecessor has ended, including all retries. In the unique hash, the
-- field '~key' holds the id of the job that has started. If a successor was postponed, its id and new due
-- time follow, and '~~key' holds its original due time, from which its expiry counts.
local RECHECK_MS = 20000

local function has_ended(q, id, key)
  -- A job that was cancelled while it ran keeps its share until its handler has stopped.
  if redis.call('HEXISTS', q.usage, 's' .. id) == 1 then return false end
  local _, _, _, _, current_key = parse_header(redis.call('HGET', q.bodies, id) or '1 0 0 0 - ~ 0\n')
  return current_key ~= key or redis.call('ZSCORE', q.dead, id)
end

-- Returns the original due time of a job that may start, and postpones it otherwise. The end of the
-- predecessor makes it due again. The delay matters only if that step is missed.
local function follow_predecessor(q, id, record, due_ms, now_ms)
  local _, priority, _, _, key = parse_header(record)
  local started, successor, until_ms = (redis.call('HGET', q.unique, '~' .. key) or ''):match('^(%S+) ?(%S*) ?(%d*)$')
  local original = successor == id and redis.call('HGET', q.unique, '~~' .. key)
  if original and tonumber(until_ms) == due_ms then due_ms = tonumber(original) end
  if started and started ~= id and not has_ended(q, started, key) then
    put(q, id, record, priority, now_ms + RECHECK_MS, now_ms)
    local state = table.concat({started, id, digits(now_ms + RECHECK_MS)}, ' ')
    redis.call('HSET', q.unique, '~' .. key, state, '~~' .. key, exact(due_ms))
    return
  end
  if started ~= id then
    redis.call('HSET', q.unique, '~' .. key, id)
    redis.call('HDEL', q.unique, '~~' .. key)
  end
  return due_ms
end

-- If a job has ended, makes its postponed successor due.
local function release_successor(q, id, key, now_ms)
  local started, successor, due_ms = (redis.call('HGET', q.unique, '~' .. key) or ''):match('^(%S+) ?(%S*) ?(%d*)$')
  if started ~= id or not has_ended(q, id, key) then return end
  local original = redis.call('HGET', q.unique, '~~' .. key)
  redis.call('HDEL', q.unique, '~' .. key, '~~' .. key)
  local record, score = redis.call('HGET', q.bodies, successor), redis.call('ZSCORE', q.due, successor)
  -- Another due time means that the key was sent again, which restarted the debounce delay.
  if record and score and math.floor(score % PARKED) == tonumber(due_ms) then
    local _, priority = parse_header(record)
    take_out(q, successor, record, now_ms)
    put(q, successor, record, priority, tonumber(original or now_ms), now_ms)
  end
end

