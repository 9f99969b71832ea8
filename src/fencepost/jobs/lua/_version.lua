-- Returns the version of a waiting job, as job_version() in inspect.py does, or nil for any other job.
local function job_version(q, id, record)
  local score = record and (redis.call('ZSCORE', q.due, id) or redis.call('ZSCORE', q.ready, id))
  if not score then return end
  local tries, crashes, _, reason = parse_counts(redis.call('HGET', q.counts, id))
  local due_ms = digits(math.floor(score) % PRIORITY_STEP)
  return table.concat({due_ms, tries, crashes, reason == 'snoozed' and 1 or 0, redis.sha1hex(record)}, '.')
end
