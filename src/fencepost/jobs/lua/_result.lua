-- Publishes the id of a finished job, but only while a caller of result() has registered its interest.
local function notify_waiters(q, id)
  if q.waits == nil then q.waits = tonumber(redis.call('HGET', q.head, 'waits') or '0') end
  -- An ACL may forbid the channel. Waiters also poll, so the error is ignored.
  if q.waits >= q.now_ms then redis.pcall('PUBLISH', q.channel, id) end
end

-- Stores the result of a finished job and notifies waiters.
local function store_result(q, id, result, keep_ms, code, text)
  if keep_ms <= 0 or not result then return end
  redis.call('SET', result, code .. text, 'PX', keep_ms)
  notify_waiters(q, id)
end

