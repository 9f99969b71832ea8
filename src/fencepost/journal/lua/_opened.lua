
-- Return a CLOSED reply unless the shard is open at this epoch. Comparing the epoch is enough: each
-- epoch belongs to one server, and a connection rejects calls that are meant for another.
local function closed(epoch_record, epoch)
  local current = redis.call('HGET', epoch_record, 'e')
  if current ~= epoch then return {'CLOSED', current or ''} end
end
