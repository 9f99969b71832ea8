-- Where a job waits, and its score there: ready by priority, then by time; due by time, the priority in the
-- fraction. Never ready before its time, not by a millisecond.
local function ready_score(priority, since_ms) return digits(priority * 4398046511104 + since_ms) end
local function place_of(q, priority, due_ms, now_ms)
  if due_ms <= now_ms then return q.ready, ready_score(priority, due_ms) end
  return q.due, string.format('%.4f', due_ms + priority / 16)
end
local function make_ready(q, id, priority, since_ms)
  redis.call('ZADD', q.ready, ready_score(priority, since_ms), id)
end
local function put(q, id, priority, due_ms, now_ms)
  local name, score = place_of(q, priority, due_ms, now_ms)
  redis.call('ZADD', name, score, id)
  return name
end
-- One token at most: it calls one worker, and whoever leaves work behind calls the next.
local function call_one(q)
  if redis.call('EXISTS', q.wake) == 0 then redis.call('RPUSH', q.wake, '1') end
end

