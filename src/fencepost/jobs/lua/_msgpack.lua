-- Reads the msgpack of a record. The server's own library knows neither bytes nor extension types.

local function read_number(text, at, width)
  local number = 0
  for i = at, at + width - 1 do number = number * 256 + text:byte(i) end
  return number
end

-- Returns the position after a value's own bytes, and the number of values that it contains.
local function read_head(text, at)
  local kind = text:byte(at)
  if kind < 0x80 or kind >= 0xe0 or (kind >= 0xc0 and kind <= 0xc3) then return at + 1 end
  if kind < 0x90 then return at + 1, 2 * (kind - 0x80) end
  if kind < 0xa0 then return at + 1, kind - 0x90 end
  if kind < 0xc0 then return at + 1 + kind - 0xa0 end -- A short string.
  if kind == 0xca or kind == 0xcb then return at + 1 + 4 * (kind - 0xc9) end -- A float.
  if kind >= 0xcc and kind <= 0xd3 then return at + 1 + 2 ^ (kind % 4) end -- An integer.
  if kind >= 0xd4 and kind <= 0xd8 then return at + 2 + 2 ^ (kind - 0xd4) end -- A short extension.
  if kind >= 0xdc then
    local width = kind % 2 == 0 and 2 or 4
    local is_map = kind >= 0xde
    return at + 1 + width, read_number(text, at + 1, width) * (is_map and 2 or 1)
  end
  -- Bytes, extensions and strings each have three kinds, with a length of 1, 2 or 4 bytes.
  local width = 2 ^ ((kind - 0xc4) % 3)
  local type_byte = kind >= 0xc7 and kind <= 0xc9 and 1 or 0
  return at + 1 + width + type_byte + read_number(text, at + 1, width)
end

-- Returns the position after `count` values.
local function skip_values(text, at, count)
  while count > 0 do
    local after, contained = read_head(text, at)
    at = after
    count = count - 1 + (contained or 0)
  end
  return at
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
