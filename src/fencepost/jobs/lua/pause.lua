-- pause: stop or resume the start of new jobs. Running jobs continue.
-- KEYS   head {ns:jobs:queue}:q, wake :t
-- ARGV   paused
-- needs: clock, record, position, full
-- flags: allow-oom
-- resend: harmless, it sets a flag
-- ->     PAUSED
-- ->     RESUMED
local head, wake = KEYS[1], KEYS[2]
local paused = ARGV[1]

allow_writes_when_full(head)
if paused == '1' then
  redis.call('HSET', head, 'paused', '1')
  return {'PAUSED'}
end
redis.call('HDEL', head, 'paused')
wake_worker({wake = wake})
return {'RESUMED'}
