-- add: enqueue jobs, skipping duplicates.
-- KEYS   JobKeys.enqueue and then results {ns:jobs:queue}:R:id…
-- ARGV   poll_ms, history_size, runs…
-- needs: keys, clock, record, position, history, add, add_batch
-- ->     codes id…    One code per job: C created, K duplicate kept, M debounced job moved, R a job with
--        the key is running, L a job with the key ended recently, X a dead job has the id.
--        Each code but C adds the existing id.
--        A run in ARGV is count, when, mode, remember_ms, then id and record of jobs with one header.
--        The mode is k to keep a duplicate, or m to move it. The latest possible time of the send may follow the m.
--        The mode r repeats a held debounced send. It acts as k, unless a later send had other arguments.
local poll_ms, history_size = tonumber(ARGV[1]), tonumber(ARGV[2])

local q = enqueue_keys(KEYS)
q.history_size = history_size
local _, now_ms = clock()
local codes, existing_ids, first_ms, results, at = {}, {}, nil, 13, 3
while at < #ARGV do
  local count, when, mode, remember_ms = tonumber(ARGV[at]), ARGV[at + 1], ARGV[at + 2], ARGV[at + 3]
  -- A stalled server runs a request late, when newer outbox rows may already exist.
  local sent_ms = math.min(now_ms, tonumber(mode:sub(2)) or now_ms)
  mode = mode:sub(1, 1)
  local due_ms
  if #KEYS == 13 and count > 1 and can_batch(q, ARGV, at + 4, count, remember_ms) then
    due_ms = add_batch(q, ARGV, at + 4, count, when, now_ms, codes, existing_ids)
  else
    for i = at + 4, at + 2 + 2 * count, 2 do
      results = results + 1
      local record = ARGV[i + 1]
      local code, id, job_due_ms = add_one(q, ARGV[i], when, mode, remember_ms, record, KEYS[results], now_ms, sent_ms)
      codes[#codes + 1] = code
      if code ~= 'C' then existing_ids[#existing_ids + 1] = id end
      due_ms = job_due_ms or due_ms
    end
  end
  if due_ms then first_ms = math.min(first_ms or due_ms, due_ms) end
  at = at + 4 + 2 * count
end
wake_if_due(q, first_ms, now_ms, poll_ms)
trim_history(q)
return {table.concat(codes), unpack(existing_ids)}
