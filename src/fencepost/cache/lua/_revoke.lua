
-- Revoke the lease and mark all writes in progress as overlapping, since their values may be
-- outdated. The last five revoked tokens (22 bytes each) are kept so that their owners get the
-- right reason.
local function revoke(lease, meta, intents, revision, remember_ms)
  if revision:match('^%d') then redis.call('HSET', meta, 'revision', revision) end
  if redis.call('EXISTS', lease, meta, intents) == 0 then return end
  local owner = redis.call('GET', lease)
  if owner then
    local others = redis.call('HGET', meta, 'stopped') or ''
    redis.call('HSET', meta, 'stopped', owner:sub(1, 22) .. ' ' .. others:sub(1, 91))
  end
  if redis.call('EXISTS', meta) == 1 then redis.call('PEXPIRE', meta, remember_ms) end
  for _, writer in ipairs(redis.call('HKEYS', intents)) do
    if writer:sub(1, 1) ~= '!' then redis.call('HSET', intents, writer, 'shared') end -- Not a block.
  end
  redis.call('DEL', lease)
  if owner then notify(lease) end
end
