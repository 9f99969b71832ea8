-- probe: try commands on a key that does not exist, and leave it nonexistent.
-- KEYS   key {ns:feature:random}
-- ARGV   command…
-- flags: no-writes
-- resend: harmless, it changes nothing
-- ->     error…   Each command's error message, or an empty string.
local key = KEYS[1]

-- The server checks permissions after the number of arguments, and before it rejects a write.
-- Redis 6.2 has no no-writes flag. There, surplus or non-numeric arguments make most writes fail.
local function try(command)
  local creates = command:find('PUSH$') or command:find('[NE]X$') or command:find('CR$')
    or command == 'APPEND' or command == 'SADD' or command == 'MSET' or command == 'GETSET'
  if creates and not redis.acl_check_cmd then return '' end
  for count = 4, 0, -1 do
    local reply = redis.pcall(command, unpack({key, key, key, key}, 1, count))
    local message = type(reply) == 'table' and reply.err or ''
    if not message:find('number of args') then return message end
  end
  return ''
end

local errors = {}
for i = 1, #ARGV do errors[i] = try(ARGV[i]) end
return errors
