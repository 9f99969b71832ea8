-- fenced: run the caller's script unless a newer lock holder has already run one.
-- KEYS   gate {key}:fence, key…
-- ARGV   fence, token, remember_ms, argument…
-- needs: check_fence
-- ->     whatever the script returns
-- ->     FENCED fence    an error reply with the newer token
local gate = KEYS[1]
local fence, token, remember_ms = ARGV[1], ARGV[2], ARGV[3]

local newer = check_fence(gate, fence, token, remember_ms)
if newer then return redis.error_reply('FENCED ' .. newer) end
local keys, arguments = {}, {}
for i = 2, #KEYS do keys[i - 1] = KEYS[i] end
for i = 4, #ARGV do arguments[i - 3] = ARGV[i] end
return (function(KEYS, ARGV)
--BODY--
end)(keys, arguments)
