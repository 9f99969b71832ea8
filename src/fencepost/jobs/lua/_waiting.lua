-- The index of jobs that have a concurrency or rate limit. limits.py explains the design and the formats.
local PARKED = 8796093022208 -- 2^43 ms. This is added to a limited job's score in the delayed set.

-- Returns the limits at the end of a record, or nil. A lease with a leading zero announces them.
local function limits_of(record)
  return record:byte(3) == LEADING_ZERO and record:sub(-600):match('\n([^\n]+)$') or nil
end

-- Returns whether a job waits for the end of the previous job of its key; see _debounce.lua.
local function follows(record) return (limits_of(record) or ''):sub(1, 1) == 'd' end

-- Returns the name of a job's group, or nil if the job has neither a concurrency nor a rate limit.
local function group_of(record, priority)
  local limits = limits_of(record)
  return limits and limits:find(':', 1, true) and string.format('%d %s', priority, limits) or nil
end

-- Iterates over the counter, the maximum and the period of each limit.
local function each_limit(limits) return limits:gmatch('([cr]:%S+):(%d+):(%d+)') end

-- An entry sorts by priority, due time and id. One byte holds the fraction of the due time.
local function job_entry(id, priority, due_ms)
  return string.format('%d %014.0f%c%s', priority, math.floor(due_ms), 32 + due_ms % 1 * 128, id)
end
local function parse_entry(entry)
  return tonumber(entry:sub(1, 1)), entry:sub(3, 16) + (entry:byte(17) - 32) / 128, entry:sub(18)
end
local function group_member(counter, entry, group) return counter .. '\t' .. entry .. '\t' .. group end

-- Returns the first entry in the list of a group or a counter.
local function first_entry(q, list)
  local member = redis.call('ZRANGEBYLEX', q.waiting, '[' .. list .. '\t', '(' .. list .. '\n', 'LIMIT', 0, 1)[1]
  return member and member:sub(#list + 2)
end

-- Makes workers check a counter that has waiting groups, after the other open counters of its priority.
local function open_counter(q, counter)
  local entry = first_entry(q, counter)
  if not entry then return end
  local from = tonumber(entry:sub(1, 1)) * PRIORITY_STEP
  local last = redis.call('ZREVRANGEBYSCORE', q.open, digits(from + PRIORITY_STEP - 1), digits(from),
    'WITHSCORES', 'LIMIT', 0, 1)[2]
  redis.call('ZADD', q.open, 'LT', digits(tonumber(last or from) + 1), counter)
end

-- Returns a group's concurrency counter, its maximum, and the group's rate counter. Each may be nil.
local function counters_of(group)
  local concurrency, maximum = group:match(' (c:%S+):(%d+):0')
  return concurrency, maximum, group:match(' (r:%S+):%d+:%d+')
end
local function has_key(counter) return counter and counter:sub(-1) ~= ':' end

-- The groups of a counter take turns if their other limit has a key. The groups of a concurrency key, and of a
-- concurrency of 1, stay in the order of their first jobs instead.
local function takes_turns(counter, group)
  local concurrency, maximum, rate = counters_of(group)
  if counter == rate then return has_key(concurrency) end
  return has_key(rate) and not has_key(concurrency) and maximum ~= '1'
end

-- Adds a group to the list of a counter. A group keeps its turn, in the list '=group', until it starts a job.
local function list_under(q, counter, group, entry)
  if takes_turns(counter, group) then
    local priority, due_ms = parse_entry(entry)
    entry = first_entry(q, '=' .. group)
    if not entry then
      local list = counter .. '\t' .. priority
      local last = redis.call('ZREVRANGEBYLEX', q.waiting, '(' .. list .. '!', '[' .. list, 'LIMIT', 0, 1)[1]
      entry = job_entry('', priority, math.max(due_ms, last and last:sub(#list + 2, #list + 15) + 1 or 0))
      redis.call('ZADD', q.waiting, 0, '=' .. group .. '\t' .. entry)
    end
  end
  redis.call('ZADD', q.waiting, 0, group_member(counter, entry, group))
  open_counter(q, counter)
end

-- Removes a group from the lists of its counters. `entry` was its first job when it was listed.
local function unlist_group(q, group, entry, ends_turn)
  local concurrency, _, rate = counters_of(group)
  local turn = concurrency and rate and first_entry(q, '=' .. group)
  for counter in each_limit(group) do
    redis.call('ZREM', q.waiting, group_member(counter, entry, group), group_member(counter, turn or entry, group))
  end
  if turn and ends_turn then redis.call('ZREM', q.waiting, '=' .. group .. '\t' .. turn) end
end

-- Returns whether a burst is opening a concurrency counter for each job, although all share this rate counter.
local function is_rate_burst(q, concurrency, rate)
  if redis.call('ZCARD', q.open) < 100 or first_entry(q, concurrency) then return false end
  return (first_entry(q, redis.call('ZRANGE', q.open, -1, -1)[1]) or ''):find(' ' .. rate .. ':', 1, true)
end

-- Lists a group under one of its counters, or among the sleeping groups if none of its jobs is due.
local function list_group(q, group, now_ms)
  local entry = first_entry(q, group)
  if not entry then return end
  local due_ms = tonumber(entry:sub(3, 16))
  if due_ms > now_ms then return redis.call('ZADD', q.sleeping, digits(due_ms), group) end
  -- A poll examines each open counter, so prefer the one that holds back many groups at once.
  local concurrency, _, rate = counters_of(group)
  local shared_rate = rate and has_key(concurrency)
    and (not has_key(rate) or first_entry(q, rate) or is_rate_burst(q, concurrency, rate))
  list_under(q, shared_rate and rate or concurrency or rate, group, entry)
end

-- Lists a group again, after its first job has changed from `entry`.
local function relist_group(q, group, entry, now_ms, ends_turn)
  if entry then
    redis.call('ZREM', q.sleeping, group)
    unlist_group(q, group, entry, ends_turn)
  end
  list_group(q, group, now_ms)
end

local function park(q, id, group, priority, due_ms, now_ms)
  local first, entry = first_entry(q, group), job_entry(id, priority, due_ms)
  redis.call('ZADD', q.due, exact(PARKED + due_ms), id)
  redis.call('ZADD', q.waiting, 0, group .. '\t' .. entry)
  if not first or first_entry(q, group) ~= first then relist_group(q, group, first, now_ms) end
  q.limited = true
end

-- Removes a job from its group. The caller removes it from the delayed set afterwards.
local function unpark(q, id, record, now_ms)
  local _, priority = parse_header(record)
  local group = group_of(record, priority)
  local score = group and tonumber(redis.call('ZSCORE', q.due, id) or '0')
  if not group or score < PARKED then return end
  local first, entry = first_entry(q, group), job_entry(id, priority, score - PARKED)
  redis.call('ZREM', q.waiting, group .. '\t' .. entry)
  if entry ~= first then return end
  relist_group(q, group, first, now_ms, not first_entry(q, group))
  -- A counter stays closed while its first job is unsorted.
  for counter in each_limit(group) do open_counter(q, counter) end
end
