-- A send with the task and the arguments of a retrying job is a duplicate. The job keeps its id, on which
-- outbox.once() relies, and gets the later deadline. record.py describes the metadata. Returns whether
-- `record` is a duplicate of the job `id`.
-- Few sends get here, so the helpers are inside the function, where they cost the others nothing.
local function absorb_duplicate(q, id, record, due_ms)
-- needs: msgpack
  local DIGEST_KEY, DIGEST_SIZE = '\171call_digest\196\16', 16
  local EMPTY_MAP, TRUE, FALSE, NIL = '\128', '\195', '\194', '\192'

  -- Returns the encoded metadata from `at` on by name, and the position of each value.
  local function read_fields(text, at)
    local fields, positions = {}, {}
    while at <= #text do
      local value_at = skip_values(text, at, 1)
      if value_at > #text then break end -- These are the limits, which follow the metadata.
      local name = text:sub(at + 1, value_at - 1)
      at = skip_values(text, value_at, 1)
      fields[name] = text:sub(value_at, at - 1)
      positions[name] = value_at
    end
    return fields, positions
  end

  -- Finds the digest without reading the arguments. They may contain its key too, so the last match counts.
  local function read_job(text)
    local job = {text = text, body_at = text:find('\n', 1, true) + 1}
    local _, key_end = text:find(DIGEST_KEY, job.body_at, true)
    while key_end do
      job.fields_at = key_end + 1 + DIGEST_SIZE
      _, key_end = text:find(DIGEST_KEY, key_end + 1, true)
    end
    if job.fields_at then
      job.digest = text:sub(job.fields_at - DIGEST_SIZE, job.fields_at - 1)
      job.offset = integer_of(read_fields(text, job.fields_at).offset)
    end
    return job
  end

  -- Returns the encoded task and arguments of a job whose metadata is at `offset`, if it has any there.
  local function call_of(job, offset)
    local call = job.text:sub(job.body_at + 1, job.body_at + offset - 1)
    return job.text:byte(job.body_at) == 0x92 and call .. EMPTY_MAP or call
  end

  -- Compares the stored bytes. A stored job may have no digest, and a sender that does not define the task
  -- cannot tell the positions of keyword arguments.
  local function has_same_bytes(old, new)
    local count = math.min(new.text:byte(new.body_at) - 0x90, 3)
    local offset = new.offset or old.offset
      or skip_values(new.text, new.body_at + 1, count) - new.body_at + 3 - count
    if call_of(old, offset) ~= call_of(new, offset) then return false end
    for _, job in ipairs({old, new}) do
      job.offset = offset
      job.fields_at = job.fields_at or job.body_at + offset + 1
    end
    local old_fields = read_fields(old.text, old.body_at + offset + 1)
    local new_fields = read_fields(new.text, new.body_at + offset + 1)
    return old_fields.zones == new_fields.zones and old_fields.exact == new_fields.exact
  end

  local function set_field(job, name, value)
    local text = job.text
    local fields, positions = read_fields(text, job.fields_at)
    if fields[name] then
      job.text = text:sub(1, positions[name] - 1) .. value .. text:sub(positions[name] + #fields[name])
      return
    end
    local map_at = job.body_at + job.offset -- The metadata has under 15 fields, so this byte counts them.
    job.text = table.concat({text:sub(1, map_at - 1), string.char(text:byte(map_at) + 1),
      text:sub(map_at + 1, job.fields_at - 1), pack_string(name), value, text:sub(job.fields_at)})
  end

  -- Returns the fields that give the old job the deadline of the new one, if that is later.
  local function later_deadline(old, new)
    local old_expiry, new_expiry = (old.expires or ''):sub(2), (new.expires or ''):sub(2)
    if old_expiry == '' then return end
    if new_expiry == '' then return {expires = pack_string(''), fixed = FALSE, deadline = NIL} end
    local is_duration = new_expiry:sub(1, 1) == '+'
    local deadline_ms = tonumber(new_expiry) + (is_duration and due_ms or 0)
    if old_expiry:sub(1, 1) == '+' then
      -- Each attempt has its own deadline, so only that of the next attempt changes.
      local score = redis.call('ZSCORE', q.due, id) or redis.call('ZSCORE', q.ready, id)
      if not score then return end
      local tries = parse_counts(redis.call('HGET', q.counts, id))
      local current_ms = score % PRIORITY_STEP + tonumber(old_expiry)
      if old.deadline then
        local time_at = skip_values(old.deadline, 2, 1)
        local is_current = integer_of(old.deadline:sub(2, time_at - 1)) == tries
        if is_current then current_ms = integer_of(old.deadline:sub(time_at)) end
      end
      if deadline_ms <= current_ms then return end
      return {deadline = '\146' .. pack_integer(tries) .. pack_integer(deadline_ms)}
    end
    local skipped_ms = integer_of(new.skipped_ms or '\0')
    if deadline_ms <= tonumber(old_expiry) - (old.fixed == TRUE and skipped_ms or 0) then return end
    local expiry = digits(deadline_ms + (is_duration and skipped_ms or 0))
    return {expires = pack_string(expiry), fixed = is_duration and TRUE or FALSE}
  end

  -- Returns the old record with the later deadline, or nothing if the calls differ.
  local function merge(stored)
    local old, new = read_job(stored), read_job(record)
    if not (old.digest and old.digest == new.digest or has_same_bytes(old, new)) then return end
    local changes = later_deadline(read_fields(stored, old.fields_at), (read_fields(record, new.fields_at)))
    for name, value in pairs(changes or {}) do set_field(old, name, value) end
    return old.text
  end

  local stored = redis.call('HGET', q.bodies, id)
  local is_readable, merged = pcall(merge, stored)
  if not (is_readable and merged) then return false end
  if merged ~= stored then redis.call('HSET', q.bodies, id, merged) end
  return true
end

