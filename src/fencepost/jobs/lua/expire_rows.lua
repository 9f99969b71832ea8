-- expire_rows: shorten the deduplication entries of outbox rows that have been deleted.
-- KEYS   remembered {ns:jobs:queue}:o
-- ARGV   keep_ms, rows…
-- needs: clock
-- flags: allow-oom
-- resend: harmless, an entry is never extended
-- ->     OK
local remembered = KEYS[1]
local keep_ms = tonumber(ARGV[1])

local _, now_ms = clock()
local until_ms = digits(now_ms + keep_ms)
for i = 2, #ARGV do redis.call('ZADD', remembered, 'XX', 'LT', until_ms, 'r' .. ARGV[i]) end
return 'OK'
