-- write_end: store the saved value if no other write overlapped; otherwise remove the entry.
-- KEYS   entry {ns:cache:name:key}:v, lease {ns:cache:name:key}:l, meta {ns:cache:name:key}:m,
--        intents {ns:cache:name:key}:w
-- ARGV   token, revision, entry, ttl_ms, remember_ms
-- needs: is_positive_int, newest_revision, notify, revoke, record_change
-- resend: harmless, the intent is gone and the entry contains the token (bytes 2-23)
-- ->     PUBLISHED
-- ->     FORGOTTEN    writes overlapped, the intent expired, or no entry was passed or stored
local entry, lease, meta, intents = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local token, revision, value, ttl_ms, remember_ms = ARGV[1], ARGV[2], ARGV[3], ARGV[4], ARGV[5]

if not is_positive_int(ttl_ms) then return redis.error_reply('ERR ttl_ms must be a positive integer') end
if value ~= '' and redis.pcall('GETRANGE', entry, 2, 23) == token then return {'PUBLISHED'} end
local highest = newest_revision(entry, meta, revision)
local older = revision:match('^%d') and revision ~= highest
local alone = redis.call('HGET', intents, token) == 'alone' and value ~= '' and not older
-- A full server rejects only the first write of a script, so this must come first.
if alone then redis.call('SET', entry, value, 'PX', ttl_ms) else redis.call('DEL', entry) end
redis.call('HDEL', intents, token)
-- Any remaining writer overlapped this one, even if this intent had already expired.
revoke(lease, meta, intents, highest, remember_ms)
record_change(meta, remember_ms)
if redis.call('EXISTS', intents) == 0 then redis.call('HDEL', meta, 'writing_until') end
return {alone and 'PUBLISHED' or 'FORGOTTEN'}
