
-- Is the server somebody else than the one that this connection greeted? Another process or another
-- replication history is somebody else. Where an ACL forbids INFO only the greeting counts.
local function elsewhere(server)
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
