-- Returns the ids of the leading jobs whose records fit in one reply, and always at least one id.
local function within_reply_limit(q, ready)
  local ids, bytes = {}, 0
  for i = 1, #ready / 2 do
    bytes = bytes + redis.call('HSTRLEN', q.bodies, ready[2 * i - 1])
    if i > 1 and bytes > q.max_bytes then break end
    ids[i] = ready[2 * i - 1]
  end
  return ids
end

-- Claims ready jobs, each with a new epoch. The counter belongs to the queue and never falls behind the
-- clock, so neither a reused job id nor a server that lost its data can repeat an epoch.
local function claim_ready(q, worker, turn, slots, now_us, now_ms)
  if slots <= 0 then return {}, '' end
  local ready = redis.call('ZRANGE', q.ready, 0, slots - 1, 'WITHSCORES')
  if #ready == 0 then return {}, '' end
  local ids, taken, claims, leases, kept = within_reply_limit(q, ready), {}, {}, {}, {}
  local at, t = 0, 0
  local records = redis.call('HMGET', q.bodies, unpack(ids))
  local counts = redis.call('HMGET', q.counts, unpack(ids))
  local epoch = math.max(tonumber(redis.call('HGET', q.head, 'epoch') or '0') + 1, now_us)
  -- A claim is 'epoch poll start_ms ready_ms flag worker'. The flag is u (holds a unique key), m (has
  -- failure counts), b (both) or '-'.
  local since = ' ' .. turn .. ' ' .. digits(now_ms) .. ' '
  -- Consecutive jobs usually share a header and a score, so each is parsed only when it changes.
  local header, until_text, window, key, score, ready_ms, middle
  for i, id in ipairs(ids) do
    local record = records[i]
    if ready[2 * i] ~= score then
      score = ready[2 * i]
      ready_ms = tonumber(score) % 4398046511104
      middle = since .. digits(ready_ms) .. ' '
    end
    if record then
      if not header or record:sub(1, #header) ~= header then
        local lease_ms, _
        header = record:match('^[^\n]*\n')
        lease_ms, _, _, window, key = parse_header(record)
        until_text = digits(now_ms + lease_ms)
      end
      local flag = '-'
      if window == 'p' then release_key(q, id, window, key, now_ms) elseif window ~= '-' then flag = 'u' end
      if counts[i] then flag = flag == 'u' and 'b' or 'm' end
      local text = digits(epoch)
      local claim = text .. middle .. flag .. ' ' .. worker
      claims[at + 1], claims[at + 2] = id, claim
      leases[at + 1], leases[at + 2] = until_text, id
      kept[at + 1], kept[at + 2] = id, text
      taken[t + 1], taken[t + 2], taken[t + 3], taken[t + 4] = id, text, counts[i] or '', record
      taken[t + 5] = math.max(now_ms - ready_ms, 0)
      at, t, epoch = at + 2, t + 5, epoch + 1
    end
  end
  if #claims > 0 then
    redis.call('HSET', q.claims, unpack(claims))
    redis.call('ZADD', q.claimed, unpack(leases))
    redis.call('HSET', q.head, 'epoch', digits(epoch - 1))
  end
  redis.call('ZREMRANGEBYRANK', q.ready, 0, #ids - 1)
  return taken, table.concat(kept, ' ')
end

-- Returns the still valid claims of a poll whose reply was lost.
local function replay_claims(q, kept)
  local taken = {}
  for id, epoch in kept:gmatch('(%S+) (%S+)') do
    local claim, record = redis.call('HGET', q.claims, id), redis.call('HGET', q.bodies, id)
    if claim and record and claim:match('^%d+') == epoch then
      local t = #taken
      taken[t + 1], taken[t + 2], taken[t + 3] = id, epoch, redis.call('HGET', q.counts, id) or ''
      local since_ms, ready_ms = claim:match('^%d+ %d+ (%d+) (%d+)')
      taken[t + 4], taken[t + 5] = record, math.max(since_ms - ready_ms, 0)
    end
  end
  return taken
end

