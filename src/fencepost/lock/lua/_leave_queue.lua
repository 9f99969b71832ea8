
-- Remove a new holder from the queue. If permits remain, notify the next waiter.
local function leave_queue(queue, alive, attempt, channel, room_left)
  redis.call('ZREM', queue, attempt)
  redis.call('ZREM', alive, attempt)
  if room_left then notify_next(queue, alive, channel) end
end
