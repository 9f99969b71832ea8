-- acquire_share: acquire permits and issue a fencing token, or join the queue.
-- KEYS   shares {ns:kind:name}:l, fences {ns:kind:name}:n, queue {ns:kind:name}:q,
--        alive {ns:kind:name}:a, ended {ns:kind:name}:x:attempt, ends {ns:kind:name}:e
-- ARGV   attempt, owner, ttl_ms, floor, overtakes, waiter_ttl_ms, remember_ms, weight, permits, rank, channel
-- needs: is_positive_int, first_waiter, enqueue, update_limits, remove_share, extend_share, restore_ends,
--        remove_expired, count_overtakes, save_fence, notify_next, leave_queue, list_holders
-- ->     TAKEN fence                     a retry returns the same token
-- ->     HELD left_ms owner fence ahead  the next holder to expire; no owner if reserved
-- ->     ENDED                           the attempt was already abandoned
local shares, fences, queue, alive, ended, ends = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5], KEYS[6]
local attempt, owner, ttl_ms, floor = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local overtakes, waiter_ttl_ms, remember_ms = tonumber(ARGV[5]), tonumber(ARGV[6]), ARGV[7]
local weight, permits, rank, channel = ARGV[8], ARGV[9], tonumber(ARGV[10]), ARGV[11]

if not (is_positive_int(ttl_ms) and is_positive_int(weight) and is_positive_int(permits)) then
  return redis.error_reply('ERR ttl_ms, weight and permits must be positive integers')
end
-- A delayed request of an abandoned attempt must not acquire permits.
if redis.call('EXISTS', ended) == 1 then return {'ENDED'} end
local head, head_ttl_ms, now_ms, now_us = first_waiter(queue, alive)
remove_expired(shares, ends, now_ms)
local held = redis.call('HMGET', shares, attempt, '#used', '#bounds')
if held[1] then -- This is a retry after a lost reply.
  extend_share(shares, ends, attempt, now_ms, ttl_ms)
  return {'TAKEN', held[1]:match('^%d+ %d+ (%d+)')}
end
-- Each holder relies on its own limit, so the smallest limit applies.
local bounds, room = held[3] or '', tonumber(permits)
for limit in bounds:gmatch('(%d+)=') do room = math.min(room, tonumber(limit)) end
local used = tonumber(held[2] or '0') + tonumber(weight)
local last, passed = (redis.call('GET', fences) or '0'):match('^(%d+) ?(%d*)$')
local overtaken = count_overtakes(queue, head, attempt, rank, passed)
if used <= room and overtaken <= overtakes then
  -- The clock keeps tokens increasing after data loss. The counter does so if the clock steps back.
  local fence = math.max(tonumber(last) + 1, now_us, tonumber(floor))
  local text = string.format('%.0f', fence)
  local share = table.concat({weight, permits, text, string.format('%.0f', now_ms), owner}, ' ')
  redis.call('HSET', shares, attempt, share, '#used', used, '#bounds', update_limits(bounds, permits, 1))
  extend_share(shares, ends, attempt, now_ms, ttl_ms)
  save_fence(fences, text, overtaken, remember_ms, now_us)
  if head then leave_queue(queue, alive, attempt, channel, used < room) end
  return {'TAKEN', text}
end
if waiter_ttl_ms > 0 then enqueue(queue, alive, attempt, now_ms, waiter_ttl_ms, rank) end
local ahead = redis.call('ZRANK', queue, attempt) or redis.call('ZCARD', queue)
if used <= room then return {'HELD', head_ttl_ms, '', '0', ahead} end
local soonest = list_holders(shares, ends, now_ms, '', 1)[1]
return {'HELD', soonest[4], soonest[1], soonest[2], ahead}
