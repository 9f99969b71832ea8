
-- The hexadecimal word behind a name. A plain search: a pattern that is tried at each of 2,000 signs
-- costs more than all the rest of a vote.
local function word_of(said, name)
  local _, colon = said:find(name, 1, true)
  return colon and said:match('^%x+', colon + 1)
end

-- Why this server gives no vote, or nil: it may have forgotten one that it gave. Else who it is, and the
-- greatest fence that it knows. Another process or another replication history than the one in the
-- record has lost its memory, or its last second, until it has waited for the longest lease there can
-- be. Who lets every write reach its disk first, and was never a replica, loses nothing.
local function newborn(born, server, max_ttl_ms)
  local said = redis.pcall('INFO', 'server', 'replication')
  if type(said) ~= 'string' then -- Redis 6.2 takes one section a call
    local process, replication = redis.pcall('INFO', 'server'), redis.pcall('INFO', 'replication')
    said = type(process) == 'string' and type(replication) == 'string' and process .. replication or ''
  end
  local run_id, replication_id = word_of(said, 'run_id:'), word_of(said, 'master_replid:')
  -- Where scripts may not ask, what this connection greeted: a connection never changes its process.
  local me = run_id and replication_id and run_id .. ':' .. replication_id or server
  if me == '?' then return {'NAMELESS'} end
  local known = redis.call('HMGET', born, 'id', 'max_ttl', 'open', 'high')
  if known[2] and known[2] ~= max_ttl_ms then return {'MISMATCH', known[2]} end
  local open, high = known[3] == '1', known[4] or '0'
  if open and known[1] == me then return nil, me, tonumber(high) end
  local alone = said:find('second_repl_offset:-1', 1, true) ~= nil
  if open and alone and redis.call('HGET', born, 'durable') == '1' then
    redis.call('HSET', born, 'id', me)
    return nil, me, tonumber(high)
  end
  local time = redis.call('TIME')
  local now_ms = tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
  if known[1] ~= me then
    redis.call('HSET', born, 'id', me, 'since', now_ms, 'max_ttl', max_ttl_ms, 'open', '0', 'durable', '0')
  end
  local since = tonumber(redis.call('HGET', born, 'since') or '0')
  return {'NEWBORN', math.max(since + tonumber(max_ttl_ms) - now_ms, 0), high, since, me}
end
