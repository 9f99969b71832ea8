-- Publishes the id of a finished job, but only while a caller of result() has registered its interest.
local function notify_waiters(q, id)
  if q.waits == nil then q.waits = tonumber(redis.call('HGET', q.head, 'waits') or '0') end
  -- An ACL may forbid the channel. Waiters also poll, so the error is ignored.
  if q.waits >= q.now_ms then redis.pcall('PUBLISH', q.channel, id) end
end

-- Stores the result of a finished job and notifies waiters.
local function store_result(q, id, result, keep_ms, code, text)
  if keep_ms <= 0 or not result then return end
  redis.call('SET', result, code .. text, 'PX', keep_ms)
  notify_waiters(q, id)
end

local function dead_letter(q, id, window, key, now_ms)
  redis.call('ZADD', q.dead, digits(now_ms), id)
  release_key(q, id, window, key, now_ms)
  notify_waiters(q, id)
end

-- Returns an unfinished job to the queue, or dead-letters it.
local function requeue(q, id, claim, verdict, number, text, now_ms)
  local record = redis.call('HGET', q.bodies, id)
  if not record then return end
  local _, priority, _, window, key = parse_header(record)
  local tries, crashes, unseen, reason = parse_counts(redis.call('HGET', q.counts, id))
  local failed, crashed = verdict == 'R' or verdict == 'X', verdict == 'K' or verdict == 'Z'
  if failed then tries = tries + 1 end
  -- A job that ends an attempt without crashing is cleared of the crashes that it shared with others.
  if crashed then crashes = crashes + 1 else crashes = crashes - shared_crashes(reason) end
  if failed or crashed or text ~= '' then set_counts(q, id, tries, crashes, unseen, text) end
  if verdict == 'X' or verdict == 'P' or verdict == 'Z' then return dead_letter(q, id, window, key, now_ms) end
  regain_key(q, id, window, key)
  if verdict == 'B' then -- A returned job keeps its position.
    make_ready(q, id, priority, tonumber(claim:match('^%d+ %d+ %d+ (%d+)') or '0'))
  else
    put(q, id, priority, now_ms + number, now_ms)
  end
end

-- Applies acknowledgements whose epoch matches the current claim. Starting at index `from`, `args` has five
-- values per job: id, epoch, verdict, number, text (see Ack in protocol.py). Starting at `first`, `names`
-- has their result keys. Returns one code per job: A (applied) or S (stale).
local function acknowledge(q, args, from, names, first, now_ms)
  local count = (#args - from + 1) / 5
  if count == 0 then return '-' end
  local ids, codes, accepted, gone, counted = {}, {}, {}, {}, {}
  local accepted_count, ended = 0, 0
  for i = 1, count do ids[i] = args[from + 5 * i - 5] end
  local held = redis.call('HMGET', q.claims, unpack(ids))
  local flag_at = -#q.worker - 2
  for i, id in ipairs(ids) do
    local at, claim = from + 5 * i, held[i]
    local epoch, verdict, number, text = args[at - 4], args[at - 3], tonumber(args[at - 2]), args[at - 1]
    -- Check the following space (byte 32) too, so that a prefix of the epoch does not match.
    if claim and claim:sub(1, #epoch) == epoch and claim:byte(#epoch + 1) == 32 then
      accepted_count = accepted_count + 1
      codes[i], accepted[accepted_count] = 'A', id
      if q.history_size > 0 then log_attempt(q, verdict, id, now_ms, claim) end
      if verdict == 'D' or verdict == 'C' then
        ended = ended + 1
        gone[ended] = id
        local flag = claim:sub(flag_at, flag_at)
        if flag == 'm' or flag == 'b' then counted[#counted + 1] = id end
        if flag == 'u' or flag == 'b' then
          local _, _, _, window, key = parse_header(redis.call('HGET', q.bodies, id) or '')
          release_key(q, id, window, key, now_ms)
        end
        store_result(q, id, names[first + i - 1], number, verdict, text)
      else
        requeue(q, id, claim, verdict, number, text, now_ms)
      end
    else
      codes[i] = 'S'
    end
  end
  if #accepted > 0 then
    redis.call('HDEL', q.claims, unpack(accepted))
    redis.call('ZREM', q.claimed, unpack(accepted))
  end
  if #gone > 0 then
    redis.call('HDEL', q.bodies, unpack(gone))
  end
  if #counted > 0 then redis.call('HDEL', q.counts, unpack(counted)) end
  return table.concat(codes)
end

