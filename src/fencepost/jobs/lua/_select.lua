-- Returns whether a job's record still fits in the reply. The first job always does.
local function fits_reply(q, id)
  local first = not q.bytes
  q.bytes = (q.bytes or 0) + redis.call('HSTRLEN', q.bodies, id)
  return first or q.bytes <= q.max_bytes
end

-- Returns the counter for which a group must wait, or nil. It prefers the group's `current` counter.
local function blocking_counter(q, group, entry, current)
  local full
  for counter, maximum in each_limit(group) do
    local used = tonumber(redis.call('HGET', q.usage, counter) or '0')
    if used >= tonumber(maximum) and full ~= current then full = counter end
  end
  -- With a concurrency of 1, a group must not overtake an earlier one that has another rate key.
  local concurrency, maximum = counters_of(group)
  local earlier = not full and maximum == '1' and concurrency ~= current and first_entry(q, concurrency)
  return earlier and sorts_before(earlier, entry) and concurrency or full
end

-- Returns the id, due time and record of a group's entry, if the job is still there. A stored group may list
-- a job that has since been cancelled, moved or replaced.
local function read_entry(q, group, entry)
  local priority, due_ms, id = parse_entry(entry)
  if tonumber(redis.call('ZSCORE', q.due, id) or '0') ~= PARKED + due_ms then return end
  local record = redis.call('HGET', q.bodies, id)
  if not record then redis.call('ZREM', q.due, id) end
  if record and group_of(record, priority) == group then return id, due_ms, record end
end

-- Examines the first group of an open counter. Returns the id and due time of its first job if that starts.
local function select_limited(q, counter, now_ms)
  local listed, group = (first_entry(q, counter) or ''):match('^(.*)\t(.*)$')
  local entry = listed and first_entry(q, group)
  local id, due_ms, record
  if entry then id, due_ms, record = read_entry(q, group, entry) end
  local unsorted = id and (redis.call('ZSCORE', q.waiting, unsorted_member(id, due_ms)) or is_unsorted(q, record))
  local blocking = id and blocking_counter(q, group, entry, counter)
  if unsorted then
    park_unsorted(q, id, due_ms)
    q.sweep_due = q.sweep_due or id
  end
  if not listed or unsorted or blocking == counter then
    redis.call('ZREM', q.open, counter) -- decrement() and unpark() open it again.
    return
  end
  -- A stored group may be in this list although its first job is not due.
  local early = id and entry ~= listed and due_ms >= now_ms + 1
  local starts = id and not blocking and not early
  if starts and not fits_reply(q, id) then return end
  redis.call('ZREM', q.open, counter)
  redis.call('ZREM', q.waiting, group_member(counter, listed, group))
  if blocking and not early then
    list_under(q, blocking, group, entry)
  else
    if entry and not early then redis.call('ZREM', q.waiting, group .. '\t' .. entry) end
    unlist_group(q, group, entry or listed, true)
    list_group(q, group, now_ms)
  end
  open_counter(q, counter)
  if not starts then return end
  redis.call('ZREM', q.due, id)
  due_ms = take_share(q, id, record, due_ms, now_ms)
  return due_ms and id, due_ms
end

-- Removes up to `slots` jobs from the ready set and the groups. Within a priority, the two alternate. Returns
-- the ids, their scores, and the set of ids that already have their share.
local function select_jobs(q, slots, batch, now_ms)
  local ready = redis.call('ZRANGE', q.ready, 0, slots - 1, 'WITHSCORES')
  local ids, scores, admitted, count, plain = {}, {}, {}, 0, 0
  local open = q.limited and not q.frozen and redis.call('ZRANGE', q.open, 0, 0, 'WITHSCORES') or {}
  local alternates = open[1] and ready[1]
  local limited_next = alternates and redis.call('HGET', q.head, 'next') == 'limited'
  while count < slots and (q.bytes or 0) <= q.max_bytes do
    local id, score = ready[2 * plain + 1], ready[2 * plain + 2]
    local lead = open[1] and (id and math.floor(score / PRIORITY_STEP) or 10) - math.floor(open[2] / PRIORITY_STEP)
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

-- Returns the due time of a job from the ready set that may start despite its limits. Debounced jobs belong in
-- that set. Others were stored there or have a new limit, and move to where they belong.
local function admit(q, id, record, ready_ms, now_ms)
  local _, priority = parse_header(record)
  if is_unsorted(q, record) then
    q.sweep_ready = true
  elseif not group_of(record, priority) then
    if not limits_of(record) then return ready_ms end
    return take_share(q, id, record, ready_ms, now_ms)
  end
  release_share(q, id, now_ms)
  put(q, id, record, priority, ready_ms, now_ms)
end

