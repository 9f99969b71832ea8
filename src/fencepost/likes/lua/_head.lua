
-- Return an item's head as a table. It has a count only if the item is cached at this epoch.
-- protocol/layout.py describes the fields. In journal format 1, `key` is the hash that processes of
-- earlier releases use, and only its count is read. See protocol/upgrade.py.
local function read_head(key, epoch, format)
  if format ~= '2' then
    local stamp, count = unpack(redis.call('HMGET', key, '#e', '#n'))
    count = (stamp == epoch or stamp == epoch .. 'p') and count
    return {count = count and tonumber(count) or nil, mask = 0}
  end
  local stamp, count, mask, generation, room, deadline =
    (redis.call('GET', key) or ''):match('^(%d+) (%d+) (%d+) (%S+) (%d+) (%d+)$')
  return {
    count = stamp == epoch and tonumber(count) or nil, mask = tonumber(mask) or 0,
    generation = generation, room = tonumber(room), deadline = tonumber(deadline),
  }
end

-- Store a head for ttl_ms, but not beyond its deadline. Return its lifetime.
local function write_head(key, epoch, head, ttl_ms, at)
  local lifetime = math.max(1, math.min(tonumber(ttl_ms), head.deadline - at))
  local text = string.format(
    '%s %d %d %s %d %.0f', epoch, head.count, head.mask, head.generation, head.room, head.deadline)
  redis.call('SET', key, text, 'PX', lifetime)
  return lifetime
end
