-- relay: enqueue the jobs of outbox rows, at most once per row.
-- KEYS   bodies {ns:jobs:queue}:b, due :d, ready :r, claims :e, unique :u, remembered :o, wake :t,
--        history :h, counts :m, waiting :g, open :n, sleeping :z, rules :p
-- ARGV   poll_ms, until_ms, keep_ms, jobs…
-- needs: clock, record, position, history, add
-- resend: harmless, relayed rows are remembered
-- ->     code id…    One pair per job (row, id, when, mode, remember_ms, record). See add.lua for the codes.
-- ->     LATE        The rows were read too long ago. Nothing was added.
local bodies, due, ready, claims = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local unique, remembered, wake, history, counts = KEYS[5], KEYS[6], KEYS[7], KEYS[8], KEYS[9]
local waiting, open, sleeping, rules = KEYS[10], KEYS[11], KEYS[12], KEYS[13]
local poll_ms, until_ms, keep_ms = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])

local q = {bodies = bodies, due = due, ready = ready, claims = claims, unique = unique, remembered = remembered,
  wake = wake, history = history, counts = counts, history_size = redis.call('EXISTS', history),
  waiting = waiting, open = open, sleeping = sleeping,
  rules = rules}
local _, now_ms = clock()
-- Another relay may have delivered these rows, and their deduplication entries may have expired.
if now_ms > until_ms then return {'LATE'} end
local codes, first_ms = {}, nil
for i = 4, #ARGV, 6 do
  -- Deduplicate by row, because a later row may reuse the job id.
  local row = 'r' .. ARGV[i]
  local code, id, due_ms = 'K', ARGV[i + 1], nil
  if not is_remembered(q, row, now_ms) then
    code, id, due_ms = add_one(q, id, ARGV[i + 2], ARGV[i + 3], ARGV[i + 4], ARGV[i + 5], nil, now_ms)
    redis.call('ZADD', remembered, digits(now_ms + keep_ms), row)
  end
  codes[#codes + 1], codes[#codes + 2] = code, id
  if due_ms then first_ms = math.min(first_ms or due_ms, due_ms) end
end
wake_if_due(q, first_ms, now_ms, poll_ms)
return codes
