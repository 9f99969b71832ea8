local MAX_UNSEEN = 10

-- Returns up to `batch` jobs with expired leases to their old positions in the ready set. A loss counts as
-- a crash only if the worker had confirmed the claim; otherwise the reply may have been lost. Ten
-- unconfirmed losses mean that merely receiving the job kills a worker. The result is the number of expired
-- leases, followed by the ids of the dead-lettered jobs.
local function reclaim(q, now_ms, batch)
  if q.reclaims == 'none' then return '0' end
  -- This poll may have been delayed by an outage, during which jobs finished. It does, however, report every
  -- job that finished before the worker's previous poll.
  local previous_ms = q.reclaims == 'seen' and redis.call('ZSCORE', q.alive, q.worker)
  local until_ms = math.min(previous_ms or now_ms, now_ms)
  local ended = redis.call('ZRANGEBYSCORE', q.claimed, '-inf', digits(until_ms), 'LIMIT', 0, batch)
  local reply = {digits(#ended)}
  for _, id in ipairs(ended) do
    local claim = redis.call('HGET', q.claims, id) or ''
    local _, turn, _, ready_ms, _, worker = claim:match('^(%d+) (%d+) (%d+) (%d+) (%S) (%S+)$')
    redis.call('ZREM', q.claimed, id)
    redis.call('HDEL', q.claims, id)
    local record = redis.call('HGET', q.bodies, id)
    log_attempt(q, 'L', id, now_ms, claim, record)
    if record then
      clear_direct_mark(q, id, record)
      local _, priority, max_crashes, window, key = parse_header(record)
      local tries, crashes, unseen, reason = parse_counts(redis.call('HGET', q.counts, id))
      -- A later poll, including the current one, confirms all earlier polls of its worker.
      local last_poll = redis.call('HGET', q.workers, worker or '') or '0'
      local later = tonumber(last_poll:match('^%d+')) - 1
      if worker == q.worker then later = tonumber(q.turn) - 1 end
      local confirmed = math.max(tonumber(redis.call('HGET', q.known, worker or '') or '0'), later)
      local stopping = turn == STOPPING_TURN
      if confirmed >= tonumber(turn or '0') then crashes = crashes + 1 else unseen = unseen + 1 end
      -- Any job in the process may have caused the crash, so only a job that ran alone is dead-lettered.
      local alone = not last_poll:match('^%d+%+')
      local shared = shared_crashes(reason)
      if not alone and tonumber(turn or '0') <= confirmed then shared = shared + 1 end
      reason = 'lost by worker ' .. (worker or '?')
      if shared > 0 then reason = reason .. ' (' .. shared .. ' shared with other jobs)' end
      if not stopping then set_counts(q, id, tries, crashes, unseen, reason) end
      if alone and (crashes >= max_crashes or unseen >= MAX_UNSEEN) and not stopping then
        dead_letter(q, id, record, now_ms)
        note_last_run(q, id, claim:match('^%d+') or '0', CRASHED_DEAD, reason, now_ms)
        reply[#reply + 1] = id
      else
        regain_key(q, id, window, key)
        put(q, id, record, priority, math.min(ready_ms or 0, now_ms), now_ms)
      end
    end
    if q.limited then release_share(q, id, now_ms) end
  end
  return table.concat(reply, ' ')
end

