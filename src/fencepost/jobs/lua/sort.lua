-- sort: give unsorted jobs their current limits, and move them to their groups.
-- KEYS   bodies {ns:jobs:queue}:b, due :d, ready :r, waiting :g, open :n, sleeping :z, rules :p, usage :a,
--        expiries :i, wake :t, claims :e
-- ARGV   jobs…
-- needs: clock, record, position, debounce, shares, full
-- flags: allow-oom
-- resend: harmless, a job that is sorted stays where it is
-- ->     sorted    The number of entries that left the list. ARGV has three values per job: its entry, the
--        SHA-1 of the record that the worker read, and the new record or ''.
local bodies, due, ready, waiting, open, sleeping = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local rules, usage, expiries, wake, claims = KEYS[7], KEYS[8], KEYS[9], KEYS[10], KEYS[11]

local q = {due = due, ready = ready, waiting = waiting, open = open, sleeping = sleeping, rules = rules,
  usage = usage, expiries = expiries, wake = wake}
local _, now_ms = clock()
allow_writes_when_full(rules)

-- Returns whether the job needs no further sorting. It may have started, moved or ended since it was listed.
local function sort(id, digest, new)
  local old = redis.call('HGET', bodies, id)
  if not old then return true end
  local record = new ~= '' and new or old
  if is_unsorted(q, record) or (record ~= old and redis.sha1hex(old) ~= digest) then return false end
  if record ~= old then redis.call('HSET', bodies, id, record) end
  local lease_ms, priority = parse_header(record)
  local score = tonumber(redis.call('ZSCORE', due, id) or '0')
  if score >= PARKED then
    unpark(q, id, old, now_ms) -- Even with the same record, a poll may have closed its counter.
    if not group_of(record, priority) then redis.call('ZREM', due, id) end
    put(q, id, record, priority, score - PARKED, now_ms)
  elseif redis.call('HEXISTS', claims, id) == 1 then
    move_share(q, id, counters_of(group_of(record, priority) or '') or '', now_ms + lease_ms)
  end
  return true
end

local sorted = 0
for i = 1, #ARGV, 3 do
  if sort(ARGV[i]:sub(18), ARGV[i + 1], ARGV[i + 2]) then
    redis.call('ZREM', waiting, 'u\t' .. ARGV[i])
    sorted = sorted + 1
  end
end
if sorted > 0 then wake_worker(q) end
return sorted
