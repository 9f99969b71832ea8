local PRIORITY_STEP = 4398046511104 -- 2^42 ms. A ready job's score is its priority times this, plus its due time.
local LEADING_ZERO = 48 -- The byte '0'. Before a stored number, it is a flag that does not change the value.
local STOPPING_TURN = '999999999999' -- The poll number in the claims of a worker that is shutting down.

-- Returns the lease, priority, crash limit, uniqueness window, unique key and result TTL of a record. A
-- malformed record gets defaults, so that a worker can claim it and report it.
local function parse_header(record)
  local lease_ms, priority, crashes, window, key, keep_ms =
    record:match('^1 (%d+) (%d) (%d+) (%S+) (%S+) (%d+)\n')
  return tonumber(lease_ms or '20000'), tonumber(priority or '5'), tonumber(crashes or '3'),
    window or '-', key or '-', tonumber(keep_ms or '0')
end

-- A leading zero in the crash limit marks a debounced record that was sent directly, and has had no attempt yet.
-- Returns the record without that mark, or nothing if it has none.
local function without_direct_mark(record)
  local at = record:match('^1 %d+ %d ()0%d')
  return at and record:sub(1, at - 1) .. record:sub(at + 1)
end

local function clear_direct_mark(q, id, record)
  local unmarked = without_direct_mark(record)
  if unmarked then redis.call('HSET', q.bodies, id, unmarked) end
end

-- Returns the failed attempts, crashes, unconfirmed lost claims and last failure reason of a job.
local function parse_counts(text)
  local tries, crashes, unseen, reason = (text or ''):match('^(%d+) (%d+) (%d+) (.*)$')
  return tonumber(tries or '0'), tonumber(crashes or '0'), tonumber(unseen or '0'), reason or ''
end

-- Returns how many of a job's crashes another job in its process may have caused. reclaim() appends that
-- number to the reason, because the counts have exactly three numbers.
local function shared_crashes(reason)
  return tonumber(reason:match('^lost by worker %S+ %((%d+) shared with other jobs%)$') or '0')
end

local function set_counts(q, id, tries, crashes, unseen, reason)
  redis.call('HSET', q.counts, id, string.format('%d %d %d %s', tries, crashes, unseen, reason))
end

local function without_traceback(reason) return reason:match('^[^\30]*') end

-- Encodes a string as msgpack's bin 32.
local function pack_bytes(text)
  local size = {}
  for i = 1, 4 do size[i] = math.floor(#text / 256 ^ (4 - i)) % 256 end
  return string.char(198, unpack(size)) .. text
end

