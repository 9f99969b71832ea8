-- Jobs can be added in bulk if they have no unique key, no limits and no remembered id.
local function can_batch(q, args, from, count, remember_ms)
  local _, _, _, window = parse_header(args[from + 1])
  if remember_ms ~= '0' or window ~= '-' or args[from + 1]:byte(3) == LEADING_ZERO then return false end
  for n = 1, has_rules(q) and count or 0 do
    if is_unsorted(q, args[from + 2 * n - 1]) then return false end
  end
  return true
end

-- Adds jobs with one header, one due time and ascending ids, using four commands in total. Starting at index
-- `from`, `args` contains the id and the record of each job.
local function add_batch(q, args, from, count, when, now_ms, codes, existing_ids)
  local _, priority = parse_header(args[from + 1])
  local due_ms = due_time(when, now_ms)
  local name, score = position(q, priority, last_place(q, args[from], priority, false, due_ms, now_ms))
  local ids, rows, scores, new = {}, {}, {}, {}
  for n = 1, count do ids[n] = args[from + 2 * n - 2] end
  local existing = redis.call('HMGET', q.bodies, unpack(ids))
  for n = 1, count do
    local id = ids[n]
    if existing[n] or new[id] then
      codes[#codes + 1], existing_ids[#existing_ids + 1] = is_dead(q, id) and 'X' or 'K', id
    else
      codes[#codes + 1], new[id] = 'C', true
      rows[#rows + 1], rows[#rows + 2] = id, args[from + 2 * n - 1]
      scores[#scores + 1], scores[#scores + 2] = score, id
      if q.history_size > 0 then log_event(q, 'A', id, now_ms, digits(due_ms)) end
    end
  end
  if #rows == 0 then return end
  redis.call('ZADD', name, unpack(scores))
  redis.call('HSET', q.bodies, unpack(rows))
  return due_ms
end
