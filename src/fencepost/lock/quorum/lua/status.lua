-- status: return whether this server may vote, and its highest fencing token.
-- KEYS   incarnation {ns}:born
-- ARGV   max_ttl_ms, server
-- needs: check_quarantine
-- resend: harmless, it is idempotent
-- ->     OPEN high server
-- ->     NEWBORN left_ms high since server
-- ->     MISMATCH max_ttl_ms
-- ->     NAMELESS
local incarnation = KEYS[1]
local max_ttl_ms, server = ARGV[1], ARGV[2]

local refusal, identity, high = check_quarantine(incarnation, server, max_ttl_ms)
return refusal or {'OPEN', string.format('%.0f', high), identity}
