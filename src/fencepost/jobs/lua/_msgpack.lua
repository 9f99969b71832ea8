-- Reads the msgpack of a record. The server's own library knows neither bytes nor extension types.

local function read_number(text, at, width)
  local number = 0
  for i = at, at + width - 1 do number = number * 256 + text:byte(i) end
  return number
end

-- Returns the position after a value's own bytes, the number of values that it contains, and whether it is a map.
local function read_head(text, at)
  local kind = text:byte(at)
  if kind < 0x80 or kind >= 0xe0 or (kind >= 0xc0 and kind <= 0xc3) then return at + 1 end
  if kind < 0x90 then return at + 1, 2 * (kind - 0x80), true end
  if kind < 0xa0 then return at + 1, kind - 0x90 end
  if kind < 0xc0 then return at + 1 + kind - 0xa0 end -- A short string.
  if kind == 0xca or kind == 0xcb then return at + 1 + 4 * (kind - 0xc9) end -- A float.
  if kind >= 0xcc and kind <= 0xd3 then return at + 1 + 2 ^ (kind % 4) end -- An integer.
  if kind >= 0xd4 and kind <= 0xd8 then return at + 2 + 2 ^ (kind - 0xd4) end -- A short extension.
  if kind >= 0xdc then
    local width = kind % 2 == 0 and 2 or 4
    local is_map = kind >= 0xde
    return at + 1 + width, read_number(text, at + 1, width) * (is_map and 2 or 1), is_map
  end
  -- Bytes, extensions and strings each have three kinds, with a length of 1, 2 or 4 bytes.
  local width = 2 ^ ((kind - 0xc4) % 3)
  local type_byte = kind >= 0xc7 and kind <= 0xc9 and 1 or 0
  return at + 1 + width + type_byte + read_number(text, at + 1, width)
end

-- Returns a value with the entries of its maps in order, the position after it, and the values that it contains.
local function read_value(text, at)
  local after, count, is_map = read_head(text, at)
  local head = text:sub(at, after - 1)
  if not count then return head, after end
  local values = {}
  for i = 1, count do values[i], after = read_value(text, after) end
  if not is_map then return head .. table.concat(values), after, values end
  -- Digests give a total order. The entries themselves would be compared under the server's locale.
  local entries, digests = {}, {}
  for i = 1, count, 2 do
    local digest = redis.sha1hex(values[i])
    entries[digest] = values[i] .. values[i + 1]
    digests[#digests + 1] = digest
  end
  table.sort(digests)
  for i, digest in ipairs(digests) do digests[i] = entries[digest] end
  return head .. table.concat(digests), after, values
end

-- Returns the encoded values in an array, or the keys and values of a map. Anything else contains none.
local function values_of(text) return text and select(3, read_value(text, 1)) or {} end

local function map_of(text)
  local values, map = values_of(text), {}
  for i = 1, #values, 2 do map[values[i]] = values[i + 1] end
  return map
end

local function integer_of(text)
  return #text == 1 and text:byte() or read_number(text, 2, #text - 1)
end

local function pack_integer(number)
  local bytes = {}
  for i = 1, 8 do bytes[i] = math.floor(number / 256 ^ (8 - i)) % 256 end
  return string.char(0xcf, unpack(bytes))
end

-- This suffices for up to 31 bytes.
local function pack_string(text) return string.char(0xa0 + #text) .. text end

local function pack_map(map)
  local entries = {}
  for key, value in pairs(map) do entries[#entries + 1] = key .. value end
  return string.char(0xde, 0, #entries) .. table.concat(entries)
end
