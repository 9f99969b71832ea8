-- Names the leading keys of a script. JobKeys in keys.py lists them, and describes their contents.

-- The 13 keys of JobKeys.enqueue, which suffice to add a job.
local function enqueue_keys(names)
  return {bodies = names[1], due = names[2], ready = names[3], claims = names[4], unique = names[5],
    remembered = names[6], wake = names[7], history = names[8], counts = names[9], waiting = names[10],
    open = names[11], sleeping = names[12], rules = names[13]}
end

-- The 21 keys of JobKeys.all.
local function all_keys(names)
  local q = enqueue_keys(names)
  q.claimed, q.head, q.workers, q.known, q.alive, q.dead, q.usage, q.expiries = unpack(names, 14, 21)
  return q
end

