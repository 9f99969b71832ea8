-- A job that waits for a retry is replaced by a newer job of its key. A leading zero in its counts marks such a
-- job, and any later outcome removes that mark.
local function is_replaceable(q, id) return (redis.call('HGET', q.counts, id) or ''):find('^0%d') end

-- Turns a job that is in no sorted set into a notice without a key, which has already expired. A worker
-- then logs it and stores its result as cancelled, without running it.
local function replace_job(q, id, record, newer_id, now_ms)
  local _, _, _, _, _, keep_ms = parse_header(record)
  local _, _, _, reason = parse_counts(redis.call('HGET', q.counts, id))
  -- The body is the msgpack of [task, [task of the job, newer id, reason], {}, {expires = '1'}].
  local notice = table.concat({'1 20000 0 3 - - ', digits(keep_ms), '\n\148\178fencepost.replaced\147',
    pack_bytes(task_of(record)), pack_bytes(newer_id), pack_bytes(without_traceback(reason)),
    '\128\129\167expires\161', '1'})
  put(q, id, notice, 0, now_ms, now_ms)
  redis.call('HSET', q.bodies, id, notice)
  redis.call('HDEL', q.counts, id)
end

