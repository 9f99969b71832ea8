-- turn: one worker poll. Acknowledge finished jobs, promote due ones, reclaim lost ones, claim ready ones.
-- KEYS   JobKeys.all and then results {ns:jobs:queue}:R:id…
-- ARGV   worker, turn, slots, limit, batch, poll_ms, keep_ms, channel, history_size, held, max_bytes,
--        reclaims, dead_hooks, acks…
-- needs: keys, clock, record, position, history, unique, debounce, shares, result, dead_letter, acknowledge,
--        promote, reclaim, sweep, select, claim, poll, full
-- flags: allow-oom
-- resend: harmless, a repeated poll gets the stored reply
-- ->     TURN codes wait_us unsorted reclaimed claims…   See PollResult in scripts.py.
-- ->     LATE    A later poll of this worker has already run. Nothing changed.
local worker, turn, slots, limit = ARGV[1], ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
local batch, poll_ms, keep_ms, channel = tonumber(ARGV[5]), tonumber(ARGV[6]), tonumber(ARGV[7]), ARGV[8]
local history_size, held, max_bytes = tonumber(ARGV[9]), tonumber(ARGV[10]), tonumber(ARGV[11])
local reclaims, dead_hooks = ARGV[12], tonumber(ARGV[13])

local q = all_keys(KEYS)
q.channel, q.history_size, q.max_bytes = channel, history_size, max_bytes
q.reclaims, q.dead_hooks = reclaims, dead_hooks
local now_us, now_ms = clock()
q.now_ms, q.worker, q.turn = now_ms, worker, turn
allow_writes_when_full(q.workers)
q.limited = redis.call('EXISTS', q.open, q.sleeping, q.usage, q.expiries) > 0
-- A worker's entry is its last poll number, '+' if its process runs several jobs, and that poll's reply.
local number, codes, kept = (redis.call('HGET', q.workers, worker) or '0 - '):match('^(%d+)%+? (%S+) (.*)$')
if tonumber(turn) < tonumber(number) then return {'LATE'} end
-- Check this first: a repeated poll must not acknowledge, count or claim anything twice.
if turn == number then
  return {'TURN', codes, next_us(q, now_us, poll_ms), has_unsorted(q), '0', unpack(replay_claims(q, kept))}
end
-- Acknowledge before reclaiming, so that a job that finished just after its lease does not run again.
codes = acknowledge(q, ARGV, 14, KEYS, 22, now_ms)
promote(q, now_ms, slots > 0 and batch or 0)
local reclaimed = reclaim(q, now_ms, batch)
if q.limited then
  expire_shares(q, now_ms, batch)
  promote_groups(q, now_ms, batch)
  -- After a limit has changed, the counters are wrong until the running jobs have been sorted.
  q.frozen = (first_entry(q, 'u') or ''):sub(1, 1) == '0'
end
local taken
taken, kept = claim_ready(q, worker, turn, math.min(slots, capacity(q, limit)), batch, now_us, now_ms)
local count = #taken / 5
local shared = (held >= 0 and held + count > 1) and '+' or ''
redis.call('HSET', q.workers, worker, table.concat({turn .. shared, codes, kept}, ' '))
redis.call('ZADD', q.alive, digits(now_ms), worker)
local wait_us = -1
-- A paused or saturated queue wakes no worker. The next worker to finish a job claims another.
if capacity(q, limit) > 0 then
  wait_us = next_us(q, now_us, poll_ms)
  -- The reply and batch limits can leave both free slots and ready jobs. The worker then polls again at once.
  if count < slots and has_candidates(q) then wait_us = 0 end
  pass_wakeup(q, slots - count, wait_us, poll_ms)
end
prune(q, now_ms, keep_ms)
trim_history(q)
return {'TURN', codes, wait_us, has_unsorted(q), reclaimed, unpack(taken)}
