-- discard: delete an unreadable entry, unless it has changed since it was read.
-- KEYS   entry {ns:cache:name:key}:v
-- ARGV   fingerprint, size
-- resend: harmless, the entry is already gone
-- ->     DISCARDED
-- ->     CHANGED    the key was replaced or deleted
local entry = KEYS[1]
local fingerprint, size = ARGV[1], ARGV[2]

local kind = redis.call('TYPE', entry)['ok']
-- A size of -1 means that the caller found a key that is not a string.
if kind == 'none' or kind ~= 'string' and size ~= '-1' then return {'CHANGED'} end
if kind == 'string' and (redis.call('STRLEN', entry) ~= tonumber(size)
    or redis.call('GETRANGE', entry, 0, 99) ~= fingerprint) then return {'CHANGED'} end
redis.call('DEL', entry)
return {'DISCARDED'}
