
-- Rebuild an evicted index from the deadlines in the hash. A holder without a deadline there
-- counts as expired.
local function restore_ends(shares, ends)
  if redis.call('EXISTS', ends) == 1 then return end
  local fields = redis.call('HKEYS', shares)
  -- A no-op write: when out of memory, Redis 6.2 rejects a script whose first write can allocate.
  if fields[1] then redis.call('DEL', ends) end
  for _, field in ipairs(fields) do
    if not field:find('^[#@]') then
      local deadline = redis.call('HGET', shares, '@' .. field) or 0
      extend_share(shares, ends, field, deadline, 0)
    end
  end
end
