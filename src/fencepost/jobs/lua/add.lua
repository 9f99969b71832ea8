-- add: put jobs into the queue, each at its time, each once.
-- KEYS   bodies {ns:jobs:queue}:b, due :d, ready :r, claims :e, unique :u, remembered :o, wake :t,
--        history :h, counts :m, results {ns:jobs:queue}:R:id…
-- ARGV   look_ms, told, runs…
-- needs: clock, record, place, history, add, alike
-- ->     said id…    of each job of a run (count, when, mode, remember_ms, then id, record of each; their heads
--        are alike) a letter: C created, K kept, M moved, R one with its key is running, L one has ended
--        lately; and for each letter but C the id of the one that is there
local bodies, due, ready, claims = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local unique, remembered, wake, history, counts = KEYS[5], KEYS[6], KEYS[7], KEYS[8], KEYS[9]
local look_ms, told = tonumber(ARGV[1]), tonumber(ARGV[2])

local q = {bodies = bodies, due = due, ready = ready, claims = claims, unique = unique, remembered = remembered,
  wake = wake, history = history, counts = counts, told = told}
local _, now_ms = clock()
local letters, others, first_ms, results, at = {}, {}, nil, 9, 3
while at < #ARGV do
  local count, when, mode, remember_ms = tonumber(ARGV[at]), ARGV[at + 1], ARGV[at + 2], ARGV[at + 3]
  local due_ms
  if #KEYS == 9 and count > 1 and are_plain(remember_ms, ARGV[at + 5]) then
    due_ms = add_alike(q, ARGV, at + 4, count, when, now_ms, letters, others)
  else
    for i = at + 4, at + 2 + 2 * count, 2 do
      results = results + 1
      local letter, id, one_ms = add_one(q, ARGV[i], when, mode, remember_ms, ARGV[i + 1], KEYS[results], now_ms)
      letters[#letters + 1] = letter
      if letter ~= 'C' then others[#others + 1] = id end
      due_ms = one_ms or due_ms
    end
  end
  if due_ms then first_ms = math.min(first_ms or due_ms, due_ms) end
  at = at + 4 + 2 * count
end
call_for(q, first_ms, now_ms, look_ms)
trim(q)
return {table.concat(letters), unpack(others)}
