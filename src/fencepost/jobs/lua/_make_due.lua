local function is_delayed(q, id, now_ms)
  local score = redis.call('ZSCORE', q.due, id)
  return score and score % PARKED >= now_ms + 1
end

-- Moves a delayed job behind the jobs that are due. The caller wakes a worker.
local function make_due(q, id, record, now_ms)
  local _, priority = parse_header(record)
  take_out(q, id, record, now_ms)
  put_last(q, id, record, priority, now_ms, now_ms)
  log_event(q, 'V', id, now_ms, digits(now_ms))
end
