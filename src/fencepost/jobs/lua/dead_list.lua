-- dead_list: return a page of dead-lettered jobs, newest first.
-- KEYS   dead {ns:jobs:queue}:x, bodies :b, counts :m
-- ARGV   first, limit
-- resend: harmless, it is read-only
-- ->     id ms counts record…
local dead, bodies, counts = KEYS[1], KEYS[2], KEYS[3]
local first, limit = tonumber(ARGV[1]), tonumber(ARGV[2])

local found = redis.call('ZREVRANGE', dead, first, first + limit - 1, 'WITHSCORES')
local reply = {}
for i = 1, #found, 2 do
  local id, n = found[i], #reply
  reply[n + 1], reply[n + 2] = id, found[i + 1]
  reply[n + 3] = redis.call('HGET', counts, id) or ''
  reply[n + 4] = redis.call('HGET', bodies, id) or ''
end
return reply
