-- Helpers for a header whose likers are packed into buckets. protocol/packing.py has the layout.
local function bucket_of(user, buckets)
  return '#' .. tonumber(redis.sha1hex(user):sub(1, 7), 16) % buckets
end

local function find_in(bucket, user)
  return bucket:find(' ' .. user:sub(2) .. ' ', 1, true)
end

-- `cached` is the reply to HMGET header '#e' '#n' '#full' user…. Rewrite it as the reply of an
-- ordinary header. A user's own field is newer than the buckets.
local function resolve_packed(header, cached, epoch, users)
  local buckets = cached[3] and cached[3]:match('^packed (%d+)')
  cached[1], cached[3] = epoch, false
  if not buckets then return end
  for n, user in ipairs(users) do
    if not cached[3 + n] then
      local bucket = redis.call('HGET', header, bucket_of(user, buckets))
      cached[3 + n] = bucket and (find_in(bucket, user) and '1' or '0')
    end
  end
end
