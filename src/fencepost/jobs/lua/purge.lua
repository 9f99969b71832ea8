-- purge: delete the waiting jobs in one page of the queue's records.
-- KEYS   bodies {ns:jobs:queue}:b, due :d, ready :r, counts :m, unique :u, dead :x,
--        waiting :g, open :n, sleeping :z, rules :p, usage :a
-- ARGV   cursor, task, delayed
-- needs: clock, record, position, debounce, full
-- flags: allow-oom
-- ->     cursor deleted    The cursor is 0 after the last page. An empty task selects all tasks.
local bodies, due, ready, counts, unique, dead = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local waiting, open, sleeping, rules, usage = KEYS[7], KEYS[8], KEYS[9], KEYS[10], KEYS[11]
local cursor, task, delayed = ARGV[1], ARGV[2], ARGV[3]

local q = {bodies = bodies, due = due, ready = ready, unique = unique, dead = dead, waiting = waiting, open = open,
  sleeping = sleeping, rules = rules, usage = usage}
local _, now_ms = clock()
allow_writes_when_full(counts)
local page, deleted = redis.call('HSCAN', bodies, cursor, 'COUNT', 200), 0
for i = 1, #page[2], 2 do
  local id, record = page[2][i], page[2][i + 1]
  local score = (task == '' or task_of(record) == task) and (redis.call('ZSCORE', ready, id) or redis.call('ZSCORE', due, id))
  local due_ms = score and score % 4398046511104
  if due_ms and (delayed == '1' or due_ms < now_ms + 1) then
    take_out(q, id, record, now_ms)
    redis.call('ZREM', waiting, unsorted_member(id, due_ms))
    redis.call('HDEL', bodies, id)
    redis.call('HDEL', counts, id)
    local _, _, _, window, key = parse_header(record)
    if redis.call('HGET', unique, key) == id then redis.call('HDEL', unique, key) end
    if window == 'p' then release_successor(q, id, key, now_ms) end
    deleted = deleted + 1
  end
end
return {page[1], deleted}
