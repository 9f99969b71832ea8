-- write_begin: register a write intent, which prevents loads from publishing.
-- KEYS   entry {ns:cache:name:key}:v, lease {ns:cache:name:key}:l, meta {ns:cache:name:key}:m,
--        intents {ns:cache:name:key}:w
-- ARGV   token, intent_ms, remember_ms
-- needs: is_positive_int, newest_revision, notify, revoke, record_change
-- resend: harmless, the intent already exists
-- ->     BEGUN state    alone, or shared if writes overlap and none of them may publish
local entry, lease, meta, intents = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local token, intent_ms, remember_ms = ARGV[1], ARGV[2], ARGV[3]

if not is_positive_int(intent_ms) then return redis.error_reply('ERR intent_ms must be a positive integer') end
local existing = redis.call('HGET', intents, token)
if existing then return {'BEGUN', existing} end
local state = redis.call('EXISTS', intents) == 0 and 'alone' or 'shared'
-- A full server rejects only the first write of a script, so this must come first.
redis.call('HSET', intents, token, state)
redis.call('PEXPIRE', intents, intent_ms)
-- Revoking marks this intent as shared too, so restore it. Then make the entry expire with the
-- intent, in case the writer crashes after saving.
revoke(lease, meta, intents, newest_revision(entry, meta, '-'), remember_ms)
redis.call('HSET', intents, token, state)
if redis.call('PTTL', entry) > tonumber(intent_ms) then redis.call('PEXPIRE', entry, intent_ms) end
-- A writer that crashes may have saved at any time until its intent expires.
record_change(meta, string.format('%.0f', remember_ms + intent_ms))
local expires = redis.call('HGET', meta, 'changed') + intent_ms * 1000
redis.call('HSET', meta, 'writing_until', string.format('%.0f', expires))
return {'BEGUN', state}
