-- cancel: remove a job. A running job is removed only if `running` is 1.
-- KEYS   bodies {ns:jobs:queue}:b, due :d, ready :r, claimed :c, claims :e, counts :m, unique :u,
--        remembered :o, dead :x, result {ns:jobs:queue}:R:id, head :q, history :h,
--        waiting :g, open :n, sleeping :z, rules :p, usage :a, expiries :i
-- ARGV   id, running, channel
-- needs: clock, record, position, history, debounce, result
-- flags: allow-oom
-- ->     CANCELLED    The job was not running and has been removed.
-- ->     STOPPED      The job's claim was revoked. Its acknowledgement will be rejected.
-- ->     RUNNING      The job is running. Nothing changed.
-- ->     GONE         The job is not in the queue.
local bodies, due, ready, claimed, claims = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local counts, unique, remembered, dead, result = KEYS[6], KEYS[7], KEYS[8], KEYS[9], KEYS[10]
local head, history = KEYS[11], KEYS[12]
local waiting, open, sleeping, rules, usage, expiries = KEYS[13], KEYS[14], KEYS[15], KEYS[16], KEYS[17], KEYS[18]
local id, running, channel = ARGV[1], ARGV[2], ARGV[3]

local q = {bodies = bodies, due = due, ready = ready, claimed = claimed, claims = claims, counts = counts,
  unique = unique, remembered = remembered, dead = dead, channel = channel, history = history,
  history_size = redis.call('EXISTS', history), waiting = waiting, open = open, sleeping = sleeping, usage = usage,
  rules = rules}
local _, now_ms = clock()
q.head, q.now_ms = head, now_ms
local record = redis.call('HGET', bodies, id)
if not record then return {'GONE'} end
local runs = redis.call('HGET', claims, id)
if runs and running ~= '1' then return {'RUNNING'} end
redis.call('HDEL', claims, id)
-- The handler continues until its worker notices, so the job keeps its share while its worker renews that.
local lease_end = redis.call('ZSCORE', claimed, id)
if lease_end then redis.call('ZADD', expiries, 'XX', lease_end, 's' .. id) end
redis.call('ZREM', claimed, id)
take_out(q, id, record, now_ms)
redis.call('ZREM', dead, id)
redis.call('HDEL', bodies, id)
redis.call('HDEL', counts, id)
local _, _, _, window, key, keep_ms = parse_header(record)
if redis.call('HGET', unique, key) == id then redis.call('HDEL', unique, key) end
if window == 'p' then release_successor(q, id, key, now_ms) end
store_result(q, id, result, keep_ms, 'C', '')
if runs then log_attempt(q, 'C', id, now_ms, runs) else log_event(q, 'C', id, now_ms, '0') end
return {runs and 'STOPPED' or 'CANCELLED'}
