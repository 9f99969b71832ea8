-- maintain: apply the retention limits for dead jobs, and recover one page of orphaned jobs.
-- KEYS   JobKeys.all…
-- ARGV   cursor, max_dead, dead_ttl_ms
-- needs: keys, clock, record, position, full
-- flags: allow-oom
-- resend: harmless, it only removes what exceeds the limits and restores what is missing
-- ->     cursor unfinished dead deleted recovered    See MaintenanceResult in scripts.py.
local cursor, max_dead, dead_ttl_ms = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])

local q = all_keys(KEYS)
local DELETE_BATCH, SCAN_BATCH, SCORE_BATCH = 500, 50, 500
local SCHEDULE_TTL_MS = 31 * 86400000 -- This is WATERMARK_TTL in cron/schedule.py.
local TRACEBACK_TTL_MS = 86400000
local _, now_ms = clock()
allow_writes_when_full(q.counts)

-- A negative limit is disabled. Both limits remove the oldest jobs first.
local excess = 0
if max_dead >= 0 then excess = math.max(redis.call('ZCARD', q.dead) - max_dead, 0) end
if dead_ttl_ms >= 0 then
  excess = math.max(excess, redis.call('ZCOUNT', q.dead, '-inf', digits(now_ms - dead_ttl_ms)))
end
local deleted = math.min(excess, DELETE_BATCH)
if deleted > 0 then
  local ids = redis.call('ZRANGE', q.dead, 0, deleted - 1)
  redis.call('HDEL', q.bodies, unpack(ids))
  redis.call('HDEL', q.counts, unpack(ids))
  redis.call('ZREM', q.dead, unpack(ids))
end

-- Forget the latest error once no job is failing, the overruns of attempts that have ended, and removed schedules.
if redis.call('EXISTS', q.counts) == 0 then redis.call('HDEL', q.head, 'error') end
local any_retrying = redis.call('HLEN', q.counts) > redis.call('ZCARD', q.dead)
-- Only retrying jobs show a shared traceback. Others may need it after its own job has ended, so it stays for a day.
local function is_needed(failure)
  local at_ms, id = failure:match('^(%d+)\n([^\n]*)')
  return any_retrying and (at_ms + TRACEBACK_TTL_MS > now_ms
    or redis.call('HEXISTS', q.counts, id) == 1 and not redis.call('ZSCORE', q.dead, id))
end
local fields = redis.call('HGETALL', q.head)
for i = 1, #fields, 2 do
  if fields[i]:find('^error ') and not is_needed(fields[i + 1]) then redis.call('HDEL', q.head, fields[i]) end
  local id = fields[i]:match('^overrun (.*)') or fields[i]:match('^hung (.*)')
  if id and redis.call('HEXISTS', q.claims, id) == 0 then redis.call('HDEL', q.head, fields[i]) end
  local name = fields[i]:match('^schedule (.*)')
  if name and fields[i + 1]:match('^%d+') + SCHEDULE_TTL_MS < now_ms then
    redis.call('HDEL', q.head, fields[i], 'last ' .. name)
  end
end

-- Every job belongs to exactly one of four sorted sets. An orphan is in none of them, because a key was
-- evicted or deleted, or because a script failed halfway.
local page, recovered = redis.call('HSCAN', q.bodies, cursor, 'COUNT', SCAN_BATCH), 0
local ids, scores = {}, {}
for i = 1, #page[2] / 2 do ids[i] = page[2][2 * i - 1] end
-- Returns a job's score in a set. One command reads the scores of a page of the usual size.
local function score_in(key, index)
  if index > SCORE_BATCH then return redis.call('ZSCORE', key, ids[index]) end
  scores[key] = scores[key] or redis.call('ZMSCORE', key, unpack(ids, 1, math.min(#ids, SCORE_BATCH)))
  return scores[key][index]
end
for index, id in ipairs(ids) do
  local record = page[2][2 * index]
  local lease_ms, priority = parse_header(record)
  local score = score_in(q.due, index)
  if score and tonumber(score) >= PARKED then
    -- This restores the index of a limited job.
    local due_ms, group = score - PARKED, group_of(record, priority)
    local unsorted = redis.call('ZSCORE', q.waiting, unsorted_member(id, due_ms))
    if not unsorted then
      if not group then redis.call('ZREM', q.due, id) end
      put(q, id, record, priority, due_ms, now_ms)
      if group then relist_group(q, group, first_entry(q, group), now_ms) end
    end
  elseif not (score or score_in(q.dead, index) or score_in(q.ready, index) or score_in(q.claimed, index)) then
    if redis.call('HEXISTS', q.claims, id) == 1 then
      -- Its worker may still be running it, so restore the lease instead of requeueing the job.
      redis.call('ZADD', q.claimed, digits(now_ms + lease_ms), id)
    else
      put(q, id, record, priority, now_ms, now_ms)
    end
    recovered = recovered + 1
  end
end

local indexed = 0
for _, key in ipairs({q.due, q.ready, q.claimed, q.dead}) do indexed = indexed + redis.call('ZCARD', key) end
local stored = redis.call('HLEN', q.bodies)
local parked = redis.call('ZCOUNT', q.due, digits(PARKED), '+inf')
-- The turn of a group may have outlasted its jobs.
if parked == 0 then redis.call('ZREMRANGEBYLEX', q.waiting, '[=', '(>') end
-- The names of groups start with a digit.
local ungrouped = parked - redis.call('ZLEXCOUNT', q.waiting, '[0', '(:')
  - redis.call('ZLEXCOUNT', q.waiting, '[u', '(v')
local unfinished = excess > deleted or stored > indexed or (stored == indexed and ungrouped > 0)
return {page[1], unfinished and 1 or 0, redis.call('ZCARD', q.dead), deleted, recovered}
