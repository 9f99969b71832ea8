-- Stores the outcome of an attempt if its job is a run of a schedule. cron/registry.py reads it.
local function note_last_run(q, id, epoch, verdict, text, now_ms)
  local name = id:match('^(.*)@[%d-]+T%d+Z$')
  if not name or redis.call('HEXISTS', q.head, 'schedule ' .. name) == 0 then return end
  -- The notice of a replaced run can be acknowledged after the run that replaced it.
  local latest = (redis.call('HGET', q.head, 'last ' .. name) or '0'):match('^%d+')
  if tonumber(epoch) < tonumber(latest) then return end
  local entry = {epoch, digits(now_ms), verdict, id, without_traceback(text)}
  redis.call('HSET', q.head, 'last ' .. name, table.concat(entry, ' '))
end

