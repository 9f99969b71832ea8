-- Moves up to `batch` jobs whose time has come from the delayed set to the ready set.
local function promote(q, now_ms, batch)
  if batch <= 0 then return end
  local below = digits(now_ms + 1)
  local found = redis.call('ZRANGEBYSCORE', q.due, '-inf', '(' .. below, 'WITHSCORES', 'LIMIT', 0, batch)
  if #found == 0 then return end
  local adds, gone = {}, {}
  for i = 1, #found, 2 do
    local score = tonumber(found[i + 1])
    local priority = math.floor(score % 1 * 16)
    adds[i], adds[i + 1] = exact(priority * PRIORITY_STEP + math.floor(score) + score % (1 / 16) * 32), found[i]
    gone[#gone + 1] = found[i]
  end
  redis.call('ZADD', q.ready, unpack(adds))
  redis.call('ZREM', q.due, unpack(gone))
end

-- Lists up to `batch` sleeping groups whose first job has become due.
local function promote_groups(q, now_ms, batch)
  for _, group in ipairs(redis.call('ZRANGEBYSCORE', q.sleeping, '-inf', digits(now_ms), 'LIMIT', 0, batch)) do
    redis.call('ZREM', q.sleeping, group)
    list_group(q, group, now_ms)
  end
end

