-- relay: put jobs into the queue that an outbox holds, each once, unless this comes too late to know.
-- KEYS   bodies {ns:jobs:queue}:b, due :d, ready :r, claims :e, unique :u, remembered :o, wake :t,
--        history :h, counts :m
-- ARGV   look_ms, until_ms, keep_ms, jobs…
-- needs: clock, record, place, history, add
-- resend: harmless, a row whose job was added is remembered
-- ->     letter id…    of each job (row, id, when, mode, remember_ms, record), as add answers
-- ->     LATE          rows may have been forgotten since the outbox was read; nothing was added
local bodies, due, ready, claims = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local unique, remembered, wake, history, counts = KEYS[5], KEYS[6], KEYS[7], KEYS[8], KEYS[9]
local look_ms, until_ms, keep_ms = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])

local q = {bodies = bodies, due = due, ready = ready, claims = claims, unique = unique, remembered = remembered,
  wake = wake, history = history, counts = counts, told = redis.call('EXISTS', history)}
local _, now_ms = clock()
-- Who read these rows long ago may be the last to: another has added them, deleted them, and let go of them.
if now_ms > until_ms then return {'LATE'} end
local said, first_ms = {}, nil
for i = 4, #ARGV, 6 do
  -- The row, not the job's id: another row may use that again once its job has ended.
  local row = 'r' .. ARGV[i]
  local letter, id, due_ms = 'K', ARGV[i + 1], nil
  if not is_remembered(q, row, now_ms) then
    letter, id, due_ms = add_one(q, id, ARGV[i + 2], ARGV[i + 3], ARGV[i + 4], ARGV[i + 5], nil, now_ms)
    redis.call('ZADD', remembered, digits(now_ms + keep_ms), row)
  end
  said[#said + 1], said[#said + 2] = letter, id
  if due_ms then first_ms = math.min(first_ms or due_ms, due_ms) end
end
call_for(q, first_ms, now_ms, look_ms)
return said
