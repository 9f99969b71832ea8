
-- Notify the first live waiter. Notifying only one avoids a thundering herd.
local function notify_next(queue, alive, channel)
  if redis.call('EXISTS', queue) == 0 then return end
  -- needs: first_waiter
  -- The release must succeed even if the queue key has the wrong type or an ACL forbids the
  -- channel.
  local ok, head = pcall(first_waiter, queue, alive)
  if ok and head then redis.pcall('PUBLISH', channel, head) end
end
