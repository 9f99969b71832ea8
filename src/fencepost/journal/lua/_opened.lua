
-- Is this shard open at this epoch? What is lost is lost together: the record holds epoch, fence,
-- sequence and identity, and is born only from SQL (see open.lua). The epoch says enough: it is drawn
-- once, for one server, and a connection refuses what is meant for another one.
local function closed(opening, epoch)
  local current = redis.call('HGET', opening, 'e')
  if current ~= epoch then return {'CLOSED', current or ''} end
end
