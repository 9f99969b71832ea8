-- stopping: mark the claims of a worker that is shutting down, so that losing them is not a crash.
-- KEYS   claims {ns:jobs:queue}:e
-- ARGV   held…
-- needs: record, full
-- flags: allow-oom
-- resend: harmless, it sets a mark
-- ->     OK    Each valid claim (id, epoch) has been marked.
local claims = KEYS[1]

allow_writes_when_full(claims)
for i = 1, #ARGV, 2 do
  local epoch, rest = (redis.call('HGET', claims, ARGV[i]) or ''):match('^(%d+) %d+ (.*)$')
  -- The mark is a poll number that is never confirmed, so a lost claim counts as no crash.
  if epoch == ARGV[i + 1] then
    redis.call('HSET', claims, ARGV[i], epoch .. ' ' .. STOPPING_TURN .. ' ' .. rest)
  end
end
return 'OK'
