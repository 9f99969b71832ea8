-- Whether nothing but its id can stand in the way of a job: no unique key, and no id that is remembered.
local function are_plain(remember_ms, record)
  local _, _, _, window = head_of(record)
  return remember_ms == '0' and window == '-'
end
-- Adds plain jobs of one head and one time as add_one would, in three commands however many there are.
-- words: the id and the record of each, from there on.
local function add_alike(q, words, from, count, when, now_ms, letters, others)
  local _, priority = head_of(words[from + 1])
  local due_ms = time_of(when, now_ms)
  local name, score = place_of(q, priority, due_ms, now_ms)
  local ids, rows, places, new = {}, {}, {}, {}
  for n = 1, count do ids[n] = words[from + 2 * n - 2] end
  local there = redis.call('HMGET', q.bodies, unpack(ids))
  for n = 1, count do
    local id = ids[n]
    if there[n] or new[id] then
      letters[#letters + 1], others[#others + 1] = 'K', id
    else
      letters[#letters + 1], new[id] = 'C', true
      rows[#rows + 1], rows[#rows + 2] = id, words[from + 2 * n - 1]
      places[#places + 1], places[#places + 2] = score, id
      if q.told > 0 then tell(q, 'A', id, now_ms, digits(due_ms)) end
    end
  end
  if #rows == 0 then return end
  redis.call('ZADD', name, unpack(places))
  redis.call('HSET', q.bodies, unpack(rows))
  return due_ms
end
