-- claim: acquire the lease to load an entry, unless the entry has changed since it was read.
-- KEYS   entry {ns:cache:name:key}:v, lease {ns:cache:name:key}:l, intents {ns:cache:name:key}:w,
--        journal {ns:cache:name:key}:j
-- ARGV   token, seen, lease_ms
-- needs: is_positive_int
-- resend: harmless, the token already owns the lease
-- ->     WON removed            removed is 1 if the entry that the caller has seen no longer exists
-- ->     VALUE entry            the entry has changed, or has an unsaved value
-- ->     WAIT left_ms owner     another caller is loading, or the key is blocked and owner is empty
-- intents lists the writes and group invalidations in progress. journal has an unsaved write-behind value.
local entry, lease, intents, journal = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local token, seen, lease_ms = ARGV[1], ARGV[2], ARGV[3]

if not is_positive_int(lease_ms) then return redis.error_reply('ERR lease_ms must be a positive integer') end
local marked = token
local removed = seen == '' and 0 or 1
if redis.call('EXISTS', entry, lease, intents, journal) > 0 then -- Skipped on a plain miss.
  local owner = redis.call('GET', lease)
  -- These bytes are its token, and the rest of its header if the caller has sent that too.
  local unchanged = redis.call('GETRANGE', entry, 2, math.max(23, #seen + 1)) == seen
  if unchanged then removed = 0 end
  if owner and owner:sub(1, #token) == token then return {'WON', removed} end
  -- Another caller may have published since the miss.
  if not unchanged then
    local current = redis.call('GET', entry)
    if current then return {'VALUE', current} end
  end
  -- The source does not have an unsaved value yet, so a load would return an older one.
  local unsaved = redis.call('HGET', journal, 'entry')
  if unsaved then return {'VALUE', unsaved} end
  if owner then return {'WAIT', redis.call('PTTL', lease), owner:sub(1, 22)} end
  -- needs: is_blocked
  if is_blocked(intents) then return {'WAIT', 0, ''} end
  -- Mark a lease that overlaps a write, so that it can never publish. The load could read before the
  -- save and finish after the intent of a crashed writer has expired.
  marked = redis.call('EXISTS', intents) == 1 and token .. '!' or token
end
redis.call('SET', lease, marked, 'PX', lease_ms)
return {'WON', removed}
