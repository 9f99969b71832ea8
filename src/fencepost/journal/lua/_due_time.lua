
-- Return when a change made at `at` is due. The time is rounded down, so that changes share their
-- flushes at every rate. None is due later than its delay, or more than 5 s sooner.
local function due_time(at, delay_ms)
  local latest = at + delay_ms
  return latest - latest % math.min(math.max(1, delay_ms), 5000)
end
