-- remove: delete a value or a load marker, and record the time of the change.
-- KEYS   entry, changed
-- ARGV   remember_ms, only_loaded
-- flags: allow-oom
-- resend: harmless, although the reply is then 0
-- ->     found    1 if a value was deleted
local entry, changed = KEYS[1], KEYS[2]
local remember_ms, only_loaded = ARGV[1], ARGV[2]

local kind = redis.pcall('GETRANGE', entry, 0, 0) -- This is an error for a set or a hash.
local found = kind ~= '' and kind ~= 'L'
-- With only_loaded, keep a value unless a load has published it since the previous change.
local keep = found and only_loaded == '1' and
  (type(kind) ~= 'string' or redis.call('GET', changed) ~= redis.sha1hex(redis.call('GET', entry)))
if not keep then redis.call('DEL', entry) end
if remember_ms ~= '0' then redis.call('SET', changed, '', 'PX', remember_ms) end
return (found and not keep) and 1 or 0
