-- A send with the task and the arguments of a retrying job is a duplicate. The job keeps its id, on which
-- outbox.once() relies, and gets the later deadline. record.py describes the metadata. Returns whether
-- `record` is a duplicate of the job `id`.
-- Few sends get here, so the helpers are inside the function, where they cost the others nothing.
local function absorb_duplicate(q, id, record, due_ms)
-- needs: msgpack
  -- Returns the encoded elements of a record's body, its keyword arguments, and its metadata by name.
  local function read_job(stored)
    local start = stored:find('\n', 1, true) + 1
    local _, _, elements = read_value(stored, start)
    local metadata = {}
    for name, value in pairs(map_of(elements[4])) do metadata[name:sub(2)] = value end
    local keywords_at = start + 1 + #elements[1] + #elements[2]
    -- The keywords are read again in their stored order, because exact copies refer to their positions.
    local keywords = elements[3] and select(3, read_value(stored, keywords_at)) or {}
    local metadata_at = keywords_at + #(elements[3] or '')
    return {elements = elements, keywords = keywords, metadata = metadata, metadata_at = metadata_at}
  end

  -- Returns a job's arguments by name, or by position if the parameter is unknown, each with its exact copy.
  local function arguments_of(job, parameters)
    local copies = {}
    for index, copy in pairs(map_of(job.metadata.exact)) do copies[integer_of(index) + 1] = copy end
    local arguments, positional = {}, values_of(job.elements[2])
    for i, value in ipairs(positional) do arguments[parameters[i] or i] = value .. (copies[i] or '') end
    for i = 1, #job.keywords / 2 do
      arguments[job.keywords[2 * i - 1]] = job.keywords[2 * i] .. (copies[#positional + i] or '')
    end
    return arguments
  end

  local function is_same_call(old, new)
    if old.elements[1] ~= new.elements[1] or old.metadata.zones ~= new.metadata.zones then return false end
    local parameters = values_of(old.metadata.parameters)
    local unmatched = arguments_of(old, parameters)
    for name, value in pairs(arguments_of(new, parameters)) do
      if unmatched[name] ~= value then return false end
      unmatched[name] = nil
    end
    return next(unmatched) == nil
  end

  local function expiry_of(job) return (job.metadata.expires or ''):sub(2) end

  -- Changes the metadata of the old job if the new one expires later, and returns whether it did.
  local function extend_deadline(old, new)
    local metadata, old_expiry, new_expiry = old.metadata, expiry_of(old), expiry_of(new)
    if old_expiry == '' then return false end
    if new_expiry == '' then
      metadata.expires, metadata.fixed, metadata.deadline = nil, nil, nil
      return true
    end
    local is_duration = new_expiry:sub(1, 1) == '+'
    local deadline_ms = tonumber(new_expiry) + (is_duration and due_ms or 0)
    if old_expiry:sub(1, 1) == '+' then
      -- Each attempt has its own deadline, so only that of the next attempt changes.
      local score = redis.call('ZSCORE', q.due, id) or redis.call('ZSCORE', q.ready, id)
      if not score then return false end
      local tries = parse_counts(redis.call('HGET', q.counts, id))
      local stored = values_of(metadata.deadline)
      local current_ms = score % PRIORITY_STEP + tonumber(old_expiry)
      if stored[1] and integer_of(stored[1]) == tries then current_ms = integer_of(stored[2]) end
      if deadline_ms <= current_ms then return false end
      metadata.deadline = '\146' .. pack_integer(tries) .. pack_integer(deadline_ms)
      return true
    end
    local skipped_ms = integer_of(new.metadata.skipped_ms or '\0')
    if deadline_ms <= tonumber(old_expiry) - (metadata.fixed and skipped_ms or 0) then return false end
    metadata.expires = pack_string(digits(deadline_ms + (is_duration and skipped_ms or 0)))
    metadata.fixed = is_duration and '\195' or nil
    return true
  end

  local stored = redis.call('HGET', q.bodies, id)
  local old_is_readable, old = pcall(read_job, stored)
  local new_is_readable, new = pcall(read_job, record)
  if not (old_is_readable and new_is_readable and is_same_call(old, new)) then return false end
  if extend_deadline(old, new) then
    local map = {}
    for name, value in pairs(old.metadata) do map[pack_string(name)] = value end
    local rest = stored:sub(old.metadata_at + #old.elements[4])
    redis.call('HSET', q.bodies, id, stored:sub(1, old.metadata_at - 1) .. pack_map(map) .. rest)
  end
  return true
end

