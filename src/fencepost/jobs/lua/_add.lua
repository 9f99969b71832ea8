-- needs: replace, duplicate, task_key
-- Converts a due time: a signed number is milliseconds from now, and any other is a Unix time in milliseconds.
local function due_time(when, now_ms)
  local number = tonumber(when)
  if when:sub(1, 1) == '+' or number < 0 then return now_ms + number end
  return number
end

-- Returns whether a stored job is dead, without the dead set, which is not among the keys of a send.
local function is_dead(q, id)
  return redis.call('HEXISTS', q.counts, id) == 1 and redis.call('HEXISTS', q.claims, id) == 0
    and not redis.call('ZSCORE', q.due, id) and not redis.call('ZSCORE', q.ready, id)
end

-- Returns a result code and the holder's id if the unique key is unavailable.
local function key_conflict(q, id, key, now_ms)
  local holder = redis.call('HGET', q.unique, key)
  if holder and holder ~= id and redis.call('HEXISTS', q.bodies, holder) == 1 then
    if redis.call('HEXISTS', q.claims, holder) == 1 then return 'R', holder end
    return 'K', holder
  end
  if is_remembered(q, 'k' .. key, now_ms) then return 'L', '' end
end

-- The time of a debounced key's latest send is kept, so that an older outbox row cannot undo that send.
local SEND_KEPT_MS = 600000

local function send_entry(record, key) return 'd' .. scoped_key(record, key) end

-- A held send adds an entry for its arguments, whose score equals the key's while they are the latest.
local function call_entry(record, key)
  -- needs: msgpack
  local at, count = read_head(record, record:find('\n', 1, true) + 1)
  local after = skip_values(record, at, math.min(count, 3))
  local call = record:sub(at, after - 1) .. (count < 3 and '\128' or '')
  local fields = 0
  if count > 3 then after, fields = read_head(record, after) end
  for _ = 2, fields or 0, 2 do
    at, after = after, skip_values(record, after, 2)
    local name = record:sub(at, at + 5)
    if name == '\165zones' or name == '\165exact' then call = call .. record:sub(at, after - 1) end
  end
  return 'a' .. redis.sha1hex(call .. scoped_key(record, key))
end

local function remember_send(q, record, key, sent_ms, when)
  local entry, score = send_entry(record, key), digits(sent_ms + SEND_KEPT_MS)
  local is_later = redis.call('ZADD', q.remembered, 'GT', 'CH', score, entry) == 1
  -- A held send has an absolute time. Only a key that has had one needs its arguments compared.
  local may_be_held = when:find('^%d')
  if may_be_held then
    redis.call('ZADD', q.remembered, 'GT', score, 'h' .. entry)
  elseif not redis.call('ZSCORE', q.remembered, 'h' .. entry) then
    return
  end
  -- Each send of one millisecond needs its own score.
  if not is_later then score = redis.call('ZINCRBY', q.remembered, 0.001, entry) end
  local is_readable, call = pcall(call_entry, record, key) -- A damaged outbox row must not stop the relay.
  if is_readable then redis.call('ZADD', q.remembered, may_be_held and 'GT' or 'XX', score, call) end
end

local function was_sent_after(q, record, key, time_ms)
  local score = redis.call('ZSCORE', q.remembered, send_entry(record, key))
  return score and math.floor(score) > time_ms + SEND_KEPT_MS
end

local function is_latest_call(q, record, key)
  local scores = redis.call('ZMSCORE', q.remembered, send_entry(record, key), call_entry(record, key))
  return scores[1] and scores[1] == scores[2]
end

-- Keeps an id taken. Its kind is 'i' for a job, or 'm' for a debounced send that has joined another job.
local function remember_id(q, kind, id, remember_ms, now_ms)
  if remember_ms == '0' then return end
  local until_text = digits(now_ms + tonumber(remember_ms))
  redis.call('ZADD', q.remembered, until_text, kind .. id)
end

-- Adds one job. Returns a result code (see add.lua), the id of the job in the queue, and its due time.
-- `sent_ms` is the time of a direct send, or of the insert of an outbox row.
local function add_one(q, id, when, mode, remember_ms, record, result, now_ms, sent_ms)
  local due_ms = due_time(when, now_ms)
  -- Fast path: most headers have no unique key.
  local priority, window = record:match('^1 %d+ (%d) %d+ (%-) ')
  local key
  if window then
    priority = tonumber(priority)
  else
    local _
    _, priority, _, window, key = parse_header(record)
  end
  if remember_ms ~= '0' and is_remembered(q, 'i' .. id, now_ms) then return 'K', id end
  -- The result key is passed after a lost reply, because the job may have run and finished since.
  if result and redis.call('EXISTS', result) == 1 then return 'K', id end
  local exists = redis.call('HEXISTS', q.bodies, id) == 1
  if exists and not result and is_dead(q, id) then return 'X', id end
  if window ~= '-' then
    key, record = key_of_task(q, record, key, now_ms)
    if mode == 'r' and not is_latest_call(q, record, key) then return 'K', id end
    local code, holder = key_conflict(q, id, key, now_ms)
    if remember_ms ~= '0' and is_remembered(q, 'm' .. id, now_ms) then return 'K', code ~= 'L' and holder or id end
    -- The running job may have read its data already, so this one takes over the key and waits for its end.
    if code == 'R' and not exists and follows(record) then
      redis.call('HSETNX', q.unique, '~' .. key, holder)
      code = nil
    end
    local is_retrying = (code == 'K' or code == 'R') and is_replaceable(q, holder)
    -- A debounced send, a scheduled run and a key that is held only while pending ask for new work.
    local asks_for_new_work = mode == 'm' or q.adds_scheduled_runs or window == 'p'
    if is_retrying and not asks_for_new_work and absorb_duplicate(q, holder, record, due_ms) then
      return code, holder
    elseif is_retrying and code == 'K' and not exists then
      local old = redis.call('HGET', q.bodies, holder)
      take_out(q, holder, old, now_ms)
      replace_job(q, holder, old, id, now_ms)
      if redis.call('HGET', q.unique, '~' .. key) == holder then redis.call('HDEL', q.unique, '~' .. key) end
      code = nil
    elseif code == 'K' and mode == 'm' then
      redis.call('HDEL', q.counts, holder) -- The failures belonged to the old arguments.
      take_out(q, holder, redis.call('HGET', q.bodies, holder), now_ms)
      put_last(q, holder, record, priority, due_ms, now_ms)
      redis.call('HSET', q.bodies, holder, record)
      log_event(q, 'A', holder, now_ms, digits(due_ms))
      remember_send(q, record, key, sent_ms or now_ms, when)
      remember_id(q, 'm', id, remember_ms, now_ms)
      return 'M', holder, due_ms
    end
    if code then return code, holder end
  end
  if exists then return 'K', id end
  -- Write the sorted set first. It can fail with WRONGTYPE, and an error does not roll back a script.
  put_last(q, id, record, priority, due_ms, now_ms)
  redis.call('HSET', q.bodies, id, record)
  if window ~= '-' then redis.call('HSET', q.unique, key, id) end
  if window ~= '-' and mode == 'm' then remember_send(q, record, key, sent_ms or now_ms, when) end
  remember_id(q, 'i', id, remember_ms, now_ms)
  log_event(q, 'A', id, now_ms, digits(due_ms))
  return 'C', id, due_ms
end

-- Wakes a worker if the job is due before an idle worker would poll again.
local function wake_if_due(q, due_ms, now_ms, poll_ms)
  if due_ms and due_ms < now_ms + poll_ms then wake_worker(q) end
end

