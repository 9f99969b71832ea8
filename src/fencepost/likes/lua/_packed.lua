-- Helpers for a header whose likers are packed into buckets. protocol/packing.py has the layout.
local hashes, entries = {}, {} -- A page asks about one user many times.
local function bucket_of(user, buckets)
  if not hashes[user] then
    hashes[user] = tonumber(redis.sha1hex(user):sub(1, 7), 16)
    entries[user] = ' ' .. user:sub(2) .. ' '
  end
  return string.format('#%d', hashes[user] % buckets), entries[user]
end

-- `cached` is the reply to HMGET header '#e' '#n' '#full' user…. Rewrite it as the reply of an
-- ordinary header. A user's own field is newer than the buckets.
local function resolve_packed(header, cached, epoch, users)
  local buckets = cached[3] and tonumber(cached[3]:match('^packed (%d+)'))
  cached[1], cached[3] = epoch, false
  if not buckets then return end
  local names = {}
  for n = 1, #users do names[n] = bucket_of(users[n], buckets) end
  for n, bucket in ipairs(#names > 0 and redis.call('HMGET', header, unpack(names)) or names) do
    if not cached[3 + n] then
      cached[3 + n] = bucket and (bucket:find(entries[users[n]], 1, true) and '1' or '0')
    end
  end
end
