
-- Return whether the server's process or replication history has changed since the connection's
-- handshake, as after a failover behind a proxy. Fields that INFO does not provide are ignored.
local function server_changed(server)
  if server == '?' then return false end
  local function differs(expected, section, pattern)
    local info = redis.pcall('INFO', section)
    local actual = type(info) == 'string' and info:match(pattern)
    return actual and expected ~= '' and actual ~= expected
  end
  local run_id, replication_id = server:match('^([^:]*):?(.*)$')
  return differs(run_id, 'server', 'run_id:(%S+)')
    or differs(replication_id, 'replication', 'master_replid:(%S+)')
end
