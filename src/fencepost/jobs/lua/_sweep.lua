-- Returns how many records fit into `max_bytes` if they are as large as that of the job `id`, up to `count`.
local function page_length(q, id, count, max_bytes)
  return math.min(math.ceil(max_bytes / (redis.call('HSTRLEN', q.bodies, id) + 1)), count)
end

-- Lists the unsorted jobs in a page of the ready or the delayed set, from `rank` on. Returns the rank of the next
-- member. With `barrier_ms`, it also lists the jobs behind that due time or behind an unsorted job.
local function sweep(q, key, rank, barrier_ms)
  local first = redis.call('ZRANGE', key, rank, rank)[1]
  if not first then return rank end
  local found = redis.call('ZRANGE', key, rank, rank + page_length(q, first, 500, 1e6) - 1, 'WITHSCORES')
  local ids, listed, parked, moved = {}, {}, {}, {}
  for i = 1, #found / 2 do ids[i] = found[2 * i - 1] end
  local at, score, due_ms, prefix, parked_score = 0
  for i, record in ipairs(redis.call('HMGET', q.bodies, unpack(ids))) do
    if found[2 * i] ~= score then -- The jobs of a batch share their score.
      score = found[2 * i]
      due_ms, prefix = score % PRIORITY_STEP, nil
    end
    if record and (barrier_ms and due_ms >= barrier_ms or is_unsorted(q, record)) then
      if not prefix then prefix, parked_score = unsorted_member('', due_ms), exact(PARKED + due_ms) end
      if barrier_ms and due_ms < barrier_ms then barrier_ms = due_ms end
      local member = prefix .. ids[i]
      listed[at + 1], listed[at + 2] = '0', member
      parked[at + 1], parked[at + 2], moved[at / 2 + 1] = parked_score, ids[i], ids[i]
      at = at + 2
    end
  end
  if at > 0 then redis.call('ZADD', q.waiting, unpack(listed)) end
  if key == q.due or at == 0 then return rank + #ids end
  redis.call('ZADD', q.due, unpack(parked))
  redis.call('ZREM', key, unpack(moved))
  return rank + #ids - #moved
end
