-- retag: replace tag versions in an entry's header, if the entry still has its token (bytes 2-23).
-- KEYS   entry {ns:cache:name:key}:v
-- ARGV   token, offsets_and_versions…
-- flags: allow-oom
-- resend: harmless, it writes the same bytes
-- ->     TOUCHED
-- ->     CHANGED    the entry was replaced or deleted
local entry = KEYS[1]
local token = ARGV[1]

if redis.pcall('GETRANGE', entry, 2, 23) ~= token then return {'CHANGED'} end
for index = 2, #ARGV, 2 do redis.call('SETRANGE', entry, ARGV[index], ARGV[index + 1]) end
return {'TOUCHED'}
