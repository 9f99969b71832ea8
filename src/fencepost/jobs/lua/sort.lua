-- sort: give unsorted jobs their current limits, and move them to their groups.
-- KEYS   JobKeys.all…
-- ARGV   jobs…
-- needs: keys, clock, record, position, debounce, shares, full
-- flags: allow-oom
-- resend: harmless, a job that is sorted stays where it is
-- ->     sorted    The number of entries that left the list. ARGV has three values per job: its entry, the
--        SHA-1 of the record that the worker read, and the new record or ''.

local q = all_keys(KEYS)
local _, now_ms = clock()
allow_writes_when_full(q.rules)

-- Returns whether the job needs no further sorting. It may have started, moved or ended since it was listed.
local function sort(id, digest, new)
  local old = redis.call('HGET', q.bodies, id)
  if not old then return true end
  local record = new ~= '' and new or old
  if is_unsorted(q, record) or (record ~= old and redis.sha1hex(old) ~= digest) then return false end
  if record ~= old then redis.call('HSET', q.bodies, id, record) end
  local lease_ms, priority = parse_header(record)
  local score = tonumber(redis.call('ZSCORE', q.due, id) or '0')
  if score >= PARKED then
    unpark(q, id, old, now_ms) -- Even with the same record, a poll may have closed its counter.
    if not group_of(record, priority) then redis.call('ZREM', q.due, id) end
    put(q, id, record, priority, score - PARKED, now_ms)
  elseif redis.call('HEXISTS', q.claims, id) == 1 then
    move_share(q, id, counters_of(group_of(record, priority) or '') or '', now_ms + lease_ms)
  end
  return true
end

local sorted = 0
for i = 1, #ARGV, 3 do
  if sort(ARGV[i]:sub(18), ARGV[i + 1], ARGV[i + 2]) then
    redis.call('ZREM', q.waiting, 'u\t' .. ARGV[i])
    sorted = sorted + 1
  end
end
if sorted > 0 then wake_worker(q) end
return sorted
