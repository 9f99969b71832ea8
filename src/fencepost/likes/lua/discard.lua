-- discard: drop an item's pending changes, even if the shard cannot be opened.
-- KEYS   journal {shard}:P:{item}, due {shard}:Q, since {shard}:D
-- ARGV   item
-- flags: allow-oom
-- resend: harmless, the changes are already gone
-- ->     GONE
local journal, due, since = KEYS[1], KEYS[2], KEYS[3]
local item = ARGV[1]

for _, list in ipairs({due, since}) do redis.call('ZSCORE', list, item) end -- Check types first.
redis.call('UNLINK', journal)
redis.call('ZREM', due, item)
redis.call('ZREM', since, item)
return {'GONE'}
