
-- Wake the flushers if a shard has just got its only pending item. They also poll, so it is harmless if
-- PUBLISH is forbidden. All shards use the name of the first shard's key as their channel.
local function wake(due)
  if redis.call('ZCARD', due) == 1 then redis.pcall('PUBLISH', (due:gsub('%d+}:Q$', '000}:Q')), '*') end
end
