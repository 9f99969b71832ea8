-- Lists the unsorted jobs in a page of the ready or the delayed set, from `rank` on. Returns the rank of the next
-- member. A page has 500 jobs, or about 1 MB if they are as large as its first.
local function sweep(q, key, rank)
  local first = redis.call('ZRANGE', key, rank, rank)[1]
  if not first then return rank end
  local size = math.min(math.ceil(1e6 / (redis.call('HSTRLEN', q.bodies, first) + 1)), 500)
  local found, ids, listed, parked, moved = redis.call('ZRANGE', key, rank, rank + size - 1, 'WITHSCORES'), {}, {}, {}, {}
  for i = 1, #found / 2 do ids[i] = found[2 * i - 1] end
  local at, score, prefix, parked_score = 0
  for i, record in ipairs(redis.call('HMGET', q.bodies, unpack(ids))) do
    if record and is_unsorted(q, record) then
      if found[2 * i] ~= score then -- The jobs of a batch share their score.
        score = found[2 * i]
        prefix, parked_score = unsorted_member('', score % 4398046511104), exact(PARKED + score % 4398046511104)
      end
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
