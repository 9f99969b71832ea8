-- cancel: remove a job. A running job is removed only if `running` is 1.
-- KEYS   JobKeys.all and then result {ns:jobs:queue}:R:id…
-- ARGV   id, running, channel, keep_dead, digest, version, is_chain
-- needs: keys, clock, record, position, history, debounce, result, version
-- flags: allow-oom
-- ->     CANCELLED    The job was not running and has been removed.
-- ->     STOPPED      The job's claim was revoked. Its acknowledgement will be rejected.
-- ->     RUNNING      The job is running. Nothing changed.
-- ->     CHAIN        The job is a chain, whose steps the caller must read first, and `is_chain` is 0. Nothing changed.
-- ->     GONE         The job is not in the queue, is dead while `keep_dead` is 1, or differs from a given `digest` or `version`.
local id, running, channel, keep_dead = ARGV[1], ARGV[2], ARGV[3], ARGV[4]
local digest, version, is_chain = ARGV[5], ARGV[6], ARGV[7]

local q, result = all_keys(KEYS), KEYS[#KEYS]
q.history_size = redis.call('EXISTS', q.history)
local _, now_ms = clock()
q.channel, q.now_ms = channel, now_ms
local record = redis.call('HGET', q.bodies, id)
if not record then return {'GONE'} end
if keep_dead == '1' and redis.call('ZSCORE', q.dead, id) then return {'GONE'} end
if is_chain ~= '1' and task_of(record) == 'fencepost.chain' then return {'CHAIN'} end
local runs = redis.call('HGET', q.claims, id)
if runs and running ~= '1' then return {'RUNNING'} end
if digest ~= '' and redis.sha1hex(record) ~= digest then return {'GONE'} end
if version ~= '' and job_version(q, id, record) ~= version then return {'GONE'} end
redis.call('HDEL', q.claims, id)
-- The handler continues until its worker notices, so the job keeps its share while its worker renews that.
local lease_end = redis.call('ZSCORE', q.claimed, id)
if lease_end then redis.call('ZADD', q.expiries, 'XX', lease_end, 's' .. id) end
redis.call('ZREM', q.claimed, id)
take_out(q, id, record, now_ms)
redis.call('ZREM', q.dead, id)
redis.call('HDEL', q.bodies, id)
redis.call('HDEL', q.counts, id)
local _, _, _, window, key, keep_ms = parse_header(record)
if redis.call('HGET', q.unique, key) == id then redis.call('HDEL', q.unique, key) end
if window ~= '-' then release_successor(q, id, key, now_ms) end
store_result(q, id, result, keep_ms, 'C', '')
if runs then log_attempt(q, 'C', id, now_ms, runs, record) else log_event(q, 'C', id, now_ms, '0') end
return {runs and 'STOPPED' or 'CANCELLED'}
