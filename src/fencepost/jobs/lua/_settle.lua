-- Those who wait are told who has ended. Who waits says so now and then: where nobody does, nothing is said.
local function tell_waiters(q, id)
  if q.waits == nil then q.waits = tonumber(redis.call('HGET', q.head, 'waits') or '0') end
  -- Not ``call``: an ACL may forbid the channel, and who waits looks by itself.
  if q.waits >= q.now_ms then redis.pcall('PUBLISH', q.channel, id) end
end
-- What became of a job is kept for those who ask, and told to those who wait.
local function keep_outcome(q, id, result, keep_ms, word, text)
  if keep_ms <= 0 or not result then return end
  redis.call('SET', result, word .. text, 'PX', keep_ms)
  tell_waiters(q, id)
end
local function bury(q, id, window, key, now_ms)
  redis.call('ZADD', q.dead, digits(now_ms), id)
  release_key(q, id, window, key, now_ms)
  tell_waiters(q, id)
end
-- It did not end: it waits again. ``R`` counts a try, ``X`` was the last one.
local function come_back(q, id, claim, verdict, number, text, now_ms)
  local record = redis.call('HGET', q.bodies, id)
  if not record then return end
  local _, priority, _, window, key = head_of(record)
  local tries, crashes, unseen, why = counts_of(redis.call('HGET', q.counts, id))
  if verdict == 'R' or verdict == 'X' then set_counts(q, id, tries + 1, crashes, unseen, text) end
  if verdict == 'P' then set_counts(q, id, tries, crashes, unseen, text) end
  if verdict == 'X' or verdict == 'P' then return bury(q, id, window, key, now_ms) end
  regain_key(q, id, window, key)
  if verdict == 'B' then -- handed back: to where it was
    make_ready(q, id, priority, tonumber(claim:match('^%d+ %d+ %d+ (%d+)') or '0'))
  else
    put(q, id, priority, now_ms + number, now_ms)
  end
end
-- Ends claims, each only by the epoch that stands in it. Five words each: id, epoch, verdict, number, text.
-- Verdicts: D done, C cancelled by itself (number: how long the outcome is kept), R try again and S snooze
-- (number: milliseconds), B handed back, X failed for good, P can't be read. Answers a letter each.
-- They stand in ``words``, and where the outcome of each is kept in ``names``, from there on.
local function settle(q, words, from, names, first, now_ms)
  local count = (#words - from + 1) / 5
  if count == 0 then return '-' end
  local ids, said, stood, gone, counted = {}, {}, {}, {}, {}
  local standing, ended = 0, 0
  for i = 1, count do ids[i] = words[from + 5 * i - 5] end
  local held = redis.call('HMGET', q.claims, unpack(ids))
  local flag_at = -#q.worker - 2
  for i, id in ipairs(ids) do
    local at, claim = from + 5 * i, held[i]
    local epoch, verdict, number, text = words[at - 4], words[at - 3], tonumber(words[at - 2]), words[at - 1]
    -- The space too (32): no epoch is the first part of another.
    if claim and claim:sub(1, #epoch) == epoch and claim:byte(#epoch + 1) == 32 then
      standing = standing + 1
      said[i], stood[standing] = 'A', id
      if q.told > 0 then tell_try(q, verdict, id, now_ms, claim) end
      if verdict == 'D' or verdict == 'C' then
        ended = ended + 1
        gone[ended] = id
        local flag = claim:sub(flag_at, flag_at)
        if flag == 'm' or flag == 'b' then counted[#counted + 1] = id end
        if flag == 'u' or flag == 'b' then
          local _, _, _, window, key = head_of(redis.call('HGET', q.bodies, id) or '')
          release_key(q, id, window, key, now_ms)
        end
        keep_outcome(q, id, names[first + i - 1], number, verdict, text)
      else
        come_back(q, id, claim, verdict, number, text, now_ms)
      end
    else
      said[i] = 'S'
    end
  end
  if #stood > 0 then
    redis.call('HDEL', q.claims, unpack(stood))
    redis.call('ZREM', q.claimed, unpack(stood))
  end
  if #gone > 0 then
    redis.call('HDEL', q.bodies, unpack(gone))
  end
  if #counted > 0 then redis.call('HDEL', q.counts, unpack(counted)) end
  return table.concat(said)
end

