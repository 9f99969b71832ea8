
-- Return the functions that a reaction cache needs. A like cache does not pay for creating them.
-- pending.py describes changes and counts. A state is written as the change that sets it.
local function load_kinds()
  local STEP = '([~#])([^~#]+)'
  local MAX_PER_ITEM, MAX_PER_USER, MAX_PENDING = 1000, 100, 300
  local kinds = {}

  local function clears(text)
    return text:sub(1, 1) == '0'
  end

  -- Return one change that has the effect of both. If `older` is a state, so is the result.
  local function merged(older, newer)
    if not older or clears(newer) then return newer end
    for sign, kind in newer:gmatch(STEP) do
      local step = (sign == '#' and clears(older)) and '' or sign .. kind
      local is_named = false
      older = older:gsub(STEP, function(_, other)
        if other ~= kind then return nil end
        is_named = true
        return step
      end)
      if not is_named then older = older .. step end
    end
    return older
  end

  -- Only growth is refused, so rows that are already beyond a limit can be switched and removed.
  local function outgrows(before, after, limit)
    if #after <= limit then return false end
    local _, old = before:gsub('[~#]', '')
    local _, new = after:gsub('[~#]', '')
    return new > limit and new > old
  end

  -- Return a count after some steps. Each adds one to its kind, or takes one away.
  function kinds.counted(count, steps)
    count = tonumber(count) and '' or count
    for sign, kind in steps:gmatch(STEP) do
      local label = '~' .. kind .. ':'
      local from, to = count:find(label, 1, true)
      local number, rest = 0, ''
      if from then
        number, rest = count:match('^(%d+)(.*)', to + 1)
        count = count:sub(1, from - 1)
      end
      number = number + (sign == '~' and 1 or -1)
      count = number > 0 and string.format('%s%s%d%s', count, label, number, rest) or count .. rest
    end
    return count == '' and '0' or count
  end

  -- Return a user's state in a bucket, and where the user's word starts.
  function kinds.find(bucket, user)
    local from, to = bucket:find(' ' .. user:sub(2) .. '~', 1, true)
    return from and '0' .. bucket:match('^[^ ]+', to) or '0', from
  end

  function kinds.with_state(bucket, user, change)
    local before, from = kinds.find(bucket, user)
    local after = merged(before, change)
    if from then bucket = bucket:sub(1, from) .. bucket:sub(from + #user + #before) end
    return after == '0' and bucket or bucket .. user:sub(2) .. after:sub(2) .. ' '
  end

  -- Return the state that a loaded state and a journal entry determine, or nil. Either may be missing.
  function kinds.state(loaded, entry)
    local known = entry and merged(loaded, entry:match('^[^:]+')) or loaded
    return known and clears(known) and known or nil
  end

  -- Return what a change does: the new state, count and pending change, and the steps of the count.
  -- It is a repeat if the state stays, and an existing entry already says the same about its kinds.
  function kinds.click(change, before, count, entry)
    local older = entry and entry:match('^[^:]+')
    local state, pending = merged(before, change), merged(older, change)
    local steps = state == before and '0' or before:gsub('~', '#') .. state:sub(2)
    local counts = kinds.counted(count, steps)
    return {
      state = state, count = counts, pending = pending, steps = steps,
      is_repeat = state == before and (not older or older == pending),
      refusal = outgrows(before, state, MAX_PER_USER) and 'LIMIT user ' .. MAX_PER_USER
        or outgrows(tostring(count), counts, MAX_PER_ITEM) and 'LIMIT item ' .. MAX_PER_ITEM
        or outgrows(older or '', pending, MAX_PENDING) and 'LIMIT pending ' .. MAX_PENDING,
    }
  end

  return kinds
end
