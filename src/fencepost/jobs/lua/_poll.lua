-- Returns the time before `until_ms` at which a counter with waiting groups may fall, or nil.
local function next_expiry(q, until_ms)
  if redis.call('ZLEXCOUNT', q.waiting, '[c', '(s') == 0 then return end
  local found = redis.call('ZRANGEBYSCORE', q.expiries, '-inf', digits(until_ms), 'WITHSCORES', 'LIMIT', 0, 50)
  for i = 1, #found, 2 do
    local counter = found[i]:match('^r%S+')
    if i == 99 or not counter or first_entry(q, counter) then return found[i + 1] end
  end
end

-- Returns the microseconds until a job is due, a lease expires or a limit may let a job start, or -1.
local function next_us(q, now_us, poll_ms)
  local expiry_ms = q.limited and next_expiry(q, q.now_ms + poll_ms)
  local wait_us = expiry_ms and math.max(expiry_ms * 1000 - now_us, 0) or -1
  local keys = q.limited and {q.due, q.sleeping} or {q.due}
  if q.reclaims ~= 'none' then keys[#keys + 1] = q.claimed end
  for _, key in ipairs(keys) do
    local first = redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')[2]
    if first and tonumber(first) < PARKED then
      local left_us = math.max(math.floor(tonumber(first)) * 1000 - now_us, 0)
      if wait_us < 0 or left_us < wait_us then wait_us = left_us end
    end
  end
  return wait_us
end

-- Returns whether another poll may start a job. Polls would only slow a scan down, and its end wakes a worker.
local function has_candidates(q)
  return not q.awaits_scan and redis.call('EXISTS', q.ready, q.frozen and q.ready or q.open) > 0
end

-- Returns 1 if the queue has unsorted jobs, and 0 otherwise.
local function has_unsorted(q) return first_entry(q, 'u') and 1 or 0 end

-- Wakes another worker if this one leaves ready jobs behind, or has no slot for a job that is due soon.
-- This worker consumed the wake-up token, so the others would otherwise keep sleeping.
local function pass_wakeup(q, left, wait_us, poll_ms)
  local soon = left <= 0 and wait_us >= 0 and wait_us < poll_ms * 1000
  if soon or has_candidates(q) then wake_worker(q) end
end

-- Returns how many jobs may start, given the pause flag and the queue's concurrency limit.
local function capacity(q, limit)
  if redis.call('HEXISTS', q.head, 'paused') == 1 then return 0 end
  if limit <= 0 then return math.huge end
  return math.max(limit - redis.call('ZCARD', q.claimed), 0)
end

-- Deletes a bounded number of departed workers and expired deduplication entries.
local function prune(q, now_ms, keep_ms)
  for _, worker in ipairs(redis.call('ZRANGEBYSCORE', q.alive, '-inf', digits(now_ms - keep_ms), 'LIMIT', 0, 2)) do
    redis.call('ZREM', q.alive, worker)
    redis.call('HDEL', q.workers, worker)
    redis.call('HDEL', q.known, worker)
  end
  local old = redis.call('ZRANGEBYSCORE', q.remembered, '-inf', digits(now_ms), 'LIMIT', 0, 50)
  if #old > 0 then redis.call('ZREM', q.remembered, unpack(old)) end
end

