
-- Return how many times in a row the first waiter will have been overtaken if this attempt
-- succeeds. Rank 0 is writers and semaphores, and rank 1 is readers. A reader never overtakes a
-- writer. Overtaking a reader is not counted.
local function count_overtakes(queue, head, attempt, rank, before)
  if not head or head == attempt then return 0 end
  local head_rank = math.floor(tonumber(redis.call('ZSCORE', queue, head)) / 4e15)
  if head_rank < rank then return math.huge end
  if head_rank > rank or rank > 0 then return 0 end
  return (tonumber(before) or 0) + 1
end
