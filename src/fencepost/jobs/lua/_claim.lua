-- Claims ready jobs, each with a new epoch. The counter belongs to the queue and never falls behind the
-- clock, so neither a reused job id nor a server that lost its data can repeat an epoch.
local function claim_ready(q, worker, turn, slots, batch, now_us, now_ms)
  if slots <= 0 then return {}, '' end
  local epoch = math.max(tonumber(redis.call('HGET', q.head, 'epoch') or '0') + 1, now_us)
  q.serial = epoch
  local ids, scores, admitted = select_jobs(q, slots, batch, now_ms)
  if #ids == 0 and not q.sweep_due then return {}, '' end
  local taken, claims, leases, kept, at, t = {}, {}, {}, {}, 0, 0
  local records = ids[1] and redis.call('HMGET', q.bodies, unpack(ids))
  local counts = ids[1] and redis.call('HMGET', q.counts, unpack(ids))
  -- A claim is 'epoch poll start_ms ready_ms flag worker'. The flag is u (holds a unique key), m (has
  -- failure counts), b (both) or '-'.
  local since = ' ' .. turn .. ' ' .. digits(now_ms) .. ' '
  -- Consecutive jobs usually share a header and a due time, so each is parsed only when it changes.
  local header, until_text, window, key, last_due_ms, ready_ms, middle
  for i, id in ipairs(ids) do
    local record = records[i]
    local due_ms = record and scores[i] % PRIORITY_STEP
    if record and not admitted[id] and (record:byte(3) == LEADING_ZERO or is_unsorted(q, record)) then
      due_ms = admit(q, id, record, due_ms, now_ms)
    end
    if due_ms then
      if due_ms ~= last_due_ms then
        last_due_ms, ready_ms = due_ms, math.floor(due_ms)
        middle = since .. digits(ready_ms) .. ' '
      end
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
  -- Unsorted jobs usually come in bursts, and a poll would otherwise find only one per slot. A scan finds all.
  q.awaits_scan = q.sweep_ready and redis.call('HEXISTS', q.rules, 'scan') == 1
  if q.sweep_ready and not q.awaits_scan then sweep(q, q.ready, 0) end
  local rank = q.sweep_due and redis.call('ZRANK', q.due, q.sweep_due)
  if rank then sweep(q, q.due, rank) end
  if #claims > 0 then
    redis.call('HSET', q.claims, unpack(claims))
    redis.call('ZADD', q.claimed, unpack(leases))
    redis.call('HSET', q.head, 'epoch', digits(epoch - 1))
  end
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

