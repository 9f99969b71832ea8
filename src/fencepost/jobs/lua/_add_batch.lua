-- Jobs can be added in bulk if they have no unique key, no limits and no remembered id.
local function can_batch(remember_ms, record)
  local _, _, _, window = parse_header(record)
  return remember_ms == '0' and window == '-' and not limits_of(record)
end

-- Adds jobs that share a header and a due time, using three commands in total. Starting at index `from`,
-- `args` contains the id and the record of each job.
local function add_batch(q, args, from, count, when, now_ms, codes, existing_ids)
  local _, priority = parse_header(args[from + 1])
  local due_ms = due_time(when, now_ms)
  local name, score = position(q, priority, due_ms, now_ms)
  local ids, rows, scores, new = {}, {}, {}, {}
  for n = 1, count do ids[n] = args[from + 2 * n - 2] end
  local existing = redis.call('HMGET', q.bodies, unpack(ids))
  for n = 1, count do
    local id = ids[n]
    if existing[n] or new[id] then
      codes[#codes + 1], existing_ids[#existing_ids + 1] = 'K', id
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
