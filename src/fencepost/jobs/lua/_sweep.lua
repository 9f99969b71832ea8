-- Lists the unsorted jobs among 500 members of the ready or the delayed set, from `rank` on. Returns the rank of
-- the next member.
local function sweep(q, key, rank)
  local found, ids, listed, parked, moved = redis.call('ZRANGE', key, rank, rank + 499, 'WITHSCORES'), {}, {}, {}, {}
  for i = 1, #found / 2 do ids[i] = found[2 * i - 1] end
  for i, record in ipairs(ids[1] and redis.call('HMGET', q.bodies, unpack(ids)) or {}) do
    if record and is_unsorted(q, record) then
      local due_ms, at = found[2 * i] % 4398046511104, #listed
      listed[at + 1], listed[at + 2] = '0', unsorted_member(ids[i], due_ms)
      parked[at + 1], parked[at + 2], moved[at / 2 + 1] = exact(PARKED + due_ms), ids[i], ids[i]
    end
  end
  if listed[1] then redis.call('ZADD', q.waiting, unpack(listed)) end
  if key == q.due or not listed[1] then return rank + #ids end
  redis.call('ZADD', q.due, unpack(parked))
  redis.call('ZREM', key, unpack(moved))
  return rank + #ids - #moved
end
