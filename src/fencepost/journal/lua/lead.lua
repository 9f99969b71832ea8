-- lead: become or remain the flusher that does a journal's work, or resign.
-- KEYS   leader {shard}:E:flusher:{shards}, due {shard}:Q
-- ARGV   token, rank, state, lease_ms, silence_ms
-- needs: allow_oom
-- flags: allow-oom
-- resend: harmless, a second call renews the same record
-- ->     nil   The caller leads, or has resigned with an empty state.
-- ->     state rank age_ms   Another flusher leads, and reported this state so long ago.
local leader, channel = KEYS[1], KEYS[2]
local token, rank, state = ARGV[1], tonumber(ARGV[2]), ARGV[3]
local lease_ms, silence_ms = tonumber(ARGV[4]), tonumber(ARGV[5])

local holder, held_rank, held_state = unpack(redis.call('HMGET', leader, 'token', 'rank', 'state'))
if holder and holder ~= token then
  local age_ms = lease_ms - redis.call('PTTL', leader)
  local has_work = held_state ~= 'idle' or state ~= 'idle'
  -- A negative age means that the clock was set back.
  local unresponsive = has_work and math.abs(age_ms) > silence_ms
  if state == '' or not (unresponsive or rank > tonumber(held_rank)) then
    return {held_state, tonumber(held_rank), age_ms}
  end
end

if state == '' then
  redis.call('DEL', leader)
else
  allow_oom(leader)
  redis.call('HSET', leader, 'token', token, 'rank', rank, 'state', state)
  redis.call('PEXPIRE', leader, lease_ms)
end
-- The others must watch a leader that has work, even if no writer has woken them.
if state ~= 'idle' and state ~= held_state then redis.pcall('PUBLISH', channel, '*') end
