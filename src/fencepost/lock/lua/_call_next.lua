
-- Wake whoever waits longest and lives: only that one, so that a release sends no crowd to the server.
local function call_next(queue, alive, channel)
  if redis.call('EXISTS', queue) == 0 then return end
  -- needs: first
  -- Not ``call``: the queue may be foreign, or an ACL forbid the channel, and a lock must be given
  -- back all the same.
  local well, head = pcall(first, queue, alive)
  if well and head then redis.pcall('PUBLISH', channel, head) end
end
