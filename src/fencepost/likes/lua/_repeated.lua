-- Handle a call that changes nothing in the cache. Return the journal entry that already covers it, ''
-- if it needs none, or false if it needs a new one.
local function covering_entry(epoch_record, journal, item, user, reads_row)
  local pending = redis.call('HGET', journal, user)
  if reads_row then -- The call must still reach SQL if it cancels a dead letter. See protocol/marks.py.
    return pending or redis.call('HEXISTS', epoch_record, 'x:' .. item .. ':' .. user) == 0 and ''
  end
  -- A claimed entry may be committed already, and other code may have changed the row since.
  local claimed = redis.call('HGET', epoch_record, 'k') or 0
  return pending and tonumber(pending:match('%d+$')) > tonumber(claimed) and pending
end
