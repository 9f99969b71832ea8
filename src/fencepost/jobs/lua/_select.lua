-- Returns whether a job's record still fits in the reply. The first job always does.
local function fits_reply(q, id)
  local first = not q.bytes
  q.bytes = (q.bytes or 0) + redis.call('HSTRLEN', q.bodies, id)
  return first or q.bytes <= q.max_bytes
end

-- Returns a counter of the group that is at its maximum, or nil. It prefers the group's `current` counter.
local function full_counter(q, group, current)
  local full
  for counter, maximum, period_ms in each_limit(group) do
    local used = tonumber(redis.call('HGET', q.usage, counter) or '0')
    if used >= current_values(q, counter, maximum, period_ms) and full ~= current then full = counter end
  end
  return full
end

-- Examines the first group of an open counter. Returns the id and due time of its first job if that starts.
local function select_limited(q, counter, now_ms)
  local entry, group = (first_entry(q, counter) or ''):match('^(.*)\t(.*)$')
  local full = entry and full_counter(q, group, counter)
  if not entry or full == counter then
    redis.call('ZREM', q.open, counter) -- decrement() opens it again.
    return
  end
  local priority, due_ms, id = tonumber(entry:sub(1, 1)), tonumber(entry:sub(3, 16)), entry:sub(18)
  if not full and not fits_reply(q, id) then return end
  redis.call('ZREM', q.open, counter)
  redis.call('ZREM', q.waiting, group_member(counter, entry, group))
  if full then
    redis.call('ZADD', q.waiting, 0, group_member(full, entry, group))
    return open_counter(q, counter)
  end
  redis.call('ZREM', q.waiting, group .. '\t' .. entry)
  list_group(q, group, now_ms)
  open_counter(q, counter)
  -- An older release cancels, moves and replaces jobs without removing them from their group.
  if tonumber(redis.call('ZSCORE', q.due, id) or '0') ~= PARKED + due_ms then return end
  local record = redis.call('HGET', q.bodies, id)
  if record and group_of(record, priority) ~= group then return end
  redis.call('ZREM', q.due, id)
  if record and take_share(q, id, record, now_ms) then return id, due_ms end
end

-- Removes up to `slots` jobs from the ready set and the groups. Within a priority, the two alternate. Returns
-- the ids, their scores, and the set of ids that already have their share.
local function select_jobs(q, slots, batch, now_ms)
  local ready = redis.call('ZRANGE', q.ready, 0, slots - 1, 'WITHSCORES')
  local ids, scores, admitted, count, plain = {}, {}, {}, 0, 0
  local open = q.limited and redis.call('ZRANGE', q.open, 0, 0, 'WITHSCORES') or {}
  local alternates = open[1] and ready[1]
  local limited_next = alternates and redis.call('HGET', q.head, 'next') == 'limited'
  while count < slots and (q.bytes or 0) <= q.max_bytes do
    local id, score = ready[2 * plain + 1], ready[2 * plain + 2]
    local lead = open[1] and (id and math.floor(score / 4398046511104) or 10) - math.floor(open[2] / 4398046511104)
    if lead and (lead > 0 or (lead == 0 and limited_next)) then
      id, score = select_limited(q, open[1], now_ms)
      if id then admitted[id], limited_next = true, false else batch = batch - 1 end
      open = batch > 0 and redis.call('ZRANGE', q.open, 0, 0, 'WITHSCORES') or {}
    elseif id and fits_reply(q, id) then
      plain, limited_next = plain + 1, true
    else
      break
    end
    if id then
      count = count + 1
      ids[count], scores[count] = id, score
    end
  end
  if alternates then redis.call('HSET', q.head, 'next', limited_next and 'limited' or 'plain') end
  if plain > 0 and not q.limited then
    redis.call('ZREMRANGEBYRANK', q.ready, 0, plain - 1)
  elseif plain > 0 then -- Releasing a share may have added a job to the ready set.
    local taken = {}
    for i = 1, plain do taken[i] = ready[2 * i - 1] end
    redis.call('ZREM', q.ready, unpack(taken))
  end
  return ids, scores, admitted
end

-- Returns whether a job with limits that was in the ready set may start. Debounced jobs belong there. Other
-- limited jobs were put there by an older release, and move to their group.
local function admit(q, id, record, ready_ms, now_ms)
  local _, priority = parse_header(record)
  if not group_of(record, priority) then return take_share(q, id, record, now_ms) end
  release_share(q, id, now_ms)
  put(q, id, record, priority, ready_ms, now_ms)
  return false
end

