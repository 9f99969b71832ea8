-- expire_tag: delete a tag's version and record the time.
-- KEYS   version {ns:cache:name:tag:TAG}, meta {ns:cache:name:tag:TAG}:m
-- ARGV   remember_ms
-- needs: record_change
-- flags: allow-oom
-- resend: harmless, the tag is invalidated again
-- ->     INVALIDATED
local version, meta = KEYS[1], KEYS[2]
local remember_ms = ARGV[1]

-- A full Redis 6.2 allows a deletion, and then does not check the script's later writes.
redis.call('DEL', version)
record_change(meta, remember_ms)
return {'INVALIDATED'}
