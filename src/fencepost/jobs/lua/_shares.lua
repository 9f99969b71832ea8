-- The usage hash has the value of each counter. Its field 's<id>' is the share of a running job: the
-- concurrency counter, the debounce key and the rate entry, separated by tabs. The expiries set has the time
-- at which each rate entry ('counter number') leaves its window, and the time to check each share.

local function decrement(q, counter)
  if redis.call('HINCRBY', q.usage, counter, -1) <= 0 then redis.call('HDEL', q.usage, counter) end
  open_counter(q, counter)
end

local function release_rate_entry(q, entry)
  if redis.call('ZREM', q.expiries, entry) == 1 then decrement(q, entry:match('^%S+')) end
end

-- Frees the share of a job that has no claim. With `refund`, the claim does not count towards the rate.
local function release_share(q, id, now_ms, refund)
  local share = redis.call('HGET', q.usage, 's' .. id)
  if not share or redis.call('HEXISTS', q.claims, id) == 1 then return end
  local counter, key, rate_entry = share:match('^(.*)\t(.*)\t(.*)$')
  redis.call('HDEL', q.usage, 's' .. id)
  redis.call('ZREM', q.expiries, 's' .. id)
  if counter ~= '' then decrement(q, counter) end
  if key ~= '' then release_successor(q, id, key, now_ms) end
  if refund then release_rate_entry(q, rate_entry) end
end

-- Makes a share count towards another concurrency counter, or towards none. It is created if necessary.
local function move_share(q, id, counter, until_ms)
  local old, rest = (redis.call('HGET', q.usage, 's' .. id) or '\t\t'):match('^([^\t]*)(.*)$')
  if counter == old then return end
  if counter ~= '' then redis.call('HINCRBY', q.usage, counter, 1) end
  if old ~= '' then decrement(q, old) end
  redis.call('HSET', q.usage, 's' .. id, counter .. rest)
  redis.call('ZADD', q.expiries, 'GT', digits(until_ms), 's' .. id)
end

-- Counts a job that is about to be claimed, and returns the time at which it first became due. Returns nil if it
-- was postponed behind its predecessor instead.
local function take_share(q, id, record, due_ms, now_ms)
  local limits, share = limits_of(record), {'', '', ''}
  local lease_ms, _, _, _, key = parse_header(record)
  release_share(q, id, now_ms) -- The previous attempt may have left its share behind.
  if limits:sub(1, 1) == 'd' then
    due_ms = follow_predecessor(q, id, record, due_ms, now_ms)
    if not due_ms then return end
    share[2] = key
  end
  for counter, _, period_ms in each_limit(limits) do
    redis.call('HINCRBY', q.usage, counter, 1)
    if period_ms == '0' then
      share[1] = counter
    else
      -- A poll has no more rate entries than claims, so these numbers are as unique as epochs. Like
      -- those, they are the time in microseconds.
      share[3] = string.format('%s %.0f', counter, q.serial)
      q.serial = q.serial + 1
      redis.call('ZADD', q.expiries, digits(now_ms + period_ms), share[3])
    end
  end
  local field = 's' .. id
  redis.call('HSET', q.usage, field, table.concat(share, '\t'))
  redis.call('ZADD', q.expiries, digits(now_ms + lease_ms), field)
  q.limited = true
  return due_ms
end

-- Removes up to `batch` rate entries that have left their window, and shares that have outlived their claim.
local function expire_shares(q, now_ms, batch)
  -- Without the expiries, which may have been evicted or deleted, no counter would ever fall again.
  if redis.call('EXISTS', q.expiries) == 0 then return redis.call('DEL', q.usage) end
  for _, entry in ipairs(redis.call('ZRANGEBYSCORE', q.expiries, '-inf', digits(now_ms), 'LIMIT', 0, batch)) do
    local id = entry:match('^s(.*)')
    if not id then
      release_rate_entry(q, entry)
    elseif redis.call('HEXISTS', q.claims, id) == 1 then
      local until_ms = tonumber(redis.call('ZSCORE', q.claimed, id) or '0')
      redis.call('ZADD', q.expiries, digits(math.max(until_ms, now_ms + 1000)), entry)
    else
      redis.call('ZREM', q.expiries, entry)
      release_share(q, id, now_ms)
    end
  end
end

