-- rename_member: replace a sorted set's member that a fallback key has signed, and keep its score.
-- KEYS   entry
-- ARGV   current, old…
-- resend: harmless, the old members are gone
-- ->     nil
local entry = KEYS[1]
local current = ARGV[1]

for index = 2, #ARGV do
  local score = redis.call('ZSCORE', entry, ARGV[index])
  if score then
    redis.call('ZADD', entry, 'NX', score, current)
    redis.call('ZREM', entry, ARGV[index])
  end
end
