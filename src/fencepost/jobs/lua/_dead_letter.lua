-- Enqueues one job per on_dead hook of this worker, with a copy of the dead job (see dead.py).
local function enqueue_dead_hooks(q, id, record, now_ms)
  local args = {id, digits(now_ms), redis.call('HGET', q.counts, id) or '', record}
  for i = 1, #args do args[i] = pack_bytes(args[i]) end
  for number = 1, q.dead_hooks do
    local task = string.format('fencepost.on_dead.%d', number)
    local hook_id = redis.sha1hex(table.concat({task, id, q.worker, q.turn}, ' ')):sub(1, 24)
    -- The body is the msgpack of [task, args].
    local hook = table.concat({'1 20000 0 3 - ~hook 0\n\146', string.char(160 + #task), task, '\148', unpack(args)})
    put(q, hook_id, hook, 0, now_ms, now_ms)
    redis.call('HSET', q.bodies, hook_id, hook)
  end
end

local function dead_letter(q, id, record, now_ms)
  local _, _, _, window, key = parse_header(record)
  if q.dead_hooks > 0 and key ~= '~hook' then enqueue_dead_hooks(q, id, record, now_ms) end
  redis.call('ZADD', q.dead, digits(now_ms), id)
  release_key(q, id, window, key, now_ms)
  notify_waiters(q, id)
end

