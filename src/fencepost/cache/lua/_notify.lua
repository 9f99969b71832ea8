-- Notify waiters that a lease has ended. They also poll, so it is harmless if PUBLISH is forbidden.
local function notify(lease)
  redis.pcall('PUBLISH', lease, '*')
end
