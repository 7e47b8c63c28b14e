-- Returns the library `cjson`, with the settings that it has in Redis.
--
-- It is written in Lua, so the script's memory and time limits apply to it. It keeps no state
-- between calls, and uses only raw accesses, so none of the script's metamethods runs here.
local null = ...

local DEPTH_MAX = 1000
-- Arrays up to this length may be arbitrarily sparse. Longer ones must be at least half full.
local SPARSE_LENGTH_MAX = 10
local INDEX_MAX = 2 ^ 31 - 1

local function fail(format, ...)
    error(format:format(...), 0)
end

local unescaped = {
    ['"'] = '"', ['\\'] = '\\', ['/'] = '/', b = '\b', f = '\f', n = '\n', r = '\r', t = '\t',
}
local escaped = {['\127'] = '\\u007f'}
for byte = 0, 31 do escaped[string.char(byte)] = ('\\u%04x'):format(byte) end
for letter, character in next, unescaped do escaped[character] = '\\' .. letter end

local function scalar_text(value)
    local kind = type(value)
    if kind == 'string' then
        return '"' .. value:gsub('[%z\1-\31"\\/\127]', escaped) .. '"'
    elseif kind == 'number' then
        if value * 0 ~= 0 then fail('Cannot serialise number: must not be NaN or Inf') end
        return ('%.14g'):format(value)
    elseif kind == 'boolean' then
        return tostring(value)
    elseif value == nil or value == null then
        return 'null'
    end
    fail('Cannot serialise %s: type not supported', kind)
end

-- The length of a table as an array, or 0 if it is an object. So an empty table is an object.
local function array_length(value)
    local length, count = 0, 0
    for key in next, value do
        if type(key) ~= 'number' or key < 1 or key > INDEX_MAX or key % 1 ~= 0 then return 0 end
        length, count = math.max(length, key), count + 1
    end
    if length > SPARSE_LENGTH_MAX and length > 2 * count then
        fail('Cannot serialise table: excessively sparse array')
    end
    return length
end

local function encode(value, depth)
    if type(value) ~= 'table' then return scalar_text(value) end
    if depth > DEPTH_MAX then fail('Cannot serialise, excessive nesting (%d)', depth) end
    local parts, length = {}, array_length(value)
    for index = 1, length do parts[index] = encode(rawget(value, index), depth + 1) end
    if length > 0 then return '[' .. table.concat(parts, ',') .. ']' end
    for key, member in next, value do
        if type(key) == 'number' then
            key = scalar_text(key)
        elseif type(key) ~= 'string' then
            fail('Cannot serialise %s: table key must be a number or string', type(key))
        end
        parts[#parts + 1] = scalar_text(key) .. ':' .. encode(member, depth + 1)
    end
    return '{' .. table.concat(parts, ',') .. '}'
end

local function expected(what, at)
    fail('Expected %s but found invalid token at character %d', what, at)
end

-- The next character that is not white space, and its position.
local function peek(text, at)
    at = text:find('[^ \t\r\n]', at) or #text + 1
    return text:sub(at, at), at
end

-- Reads `\uXXXX`, or two of them for a pair of surrogates. Returns UTF-8, and the next position.
local function read_code_point(text, at)
    local high, low = text:match('^\\u([dD][89abAB]%x%x)\\u([dD][c-fC-F]%x%x)', at)
    local code = tonumber(text:match('^\\u(%x%x%x%x)', at) or expected('an escape', at), 16)
    if high then
        code = 0x10000 + (code - 0xD800) * 0x400 + tonumber(low, 16) - 0xDC00
    elseif code >= 0xD800 and code < 0xE000 then
        expected('a pair of surrogates', at)
    end
    -- Each continuation byte holds six bits, and leaves one bit fewer in the leading byte.
    local tail, mark, room = '', 0, 0x80
    while code >= room do
        tail, code = string.char(0x80 + code % 0x40) .. tail, math.floor(code / 0x40)
        room = math.min(room, 0x40) / 2
        mark = 0x100 - 2 * room
    end
    return string.char(mark + code) .. tail, at + (high and 12 or 6)
end

-- Reads a string after its first quote. As in Redis, its bytes need not be UTF-8.
local function read_string(text, at)
    local parts = {}
    while true do
        local stop = text:find('["\\]', at) or expected('the end of a string', #text + 1)
        parts[#parts + 1] = text:sub(at, stop - 1)
        if text:sub(stop, stop) == '"' then return table.concat(parts), stop + 1 end
        local character = unescaped[text:sub(stop + 1, stop + 1)]
        at = stop + 2
        if not character then character, at = read_code_point(text, stop) end
        parts[#parts + 1] = character
    end
end

local literals = {['true'] = true, ['false'] = false, null = null}
local closers = {['['] = ']', ['{'] = '}'}

-- Reads a value. Returns it, and the next position.
local function read(text, from, depth)
    local character, at = peek(text, from)
    if character == '"' then return read_string(text, at + 1) end
    local closer = closers[character]
    if not closer then
        -- As in Redis, a number is anything that `strtod` accepts, including `0x10` and `inf`.
        local word = text:match('^[%w.+-]*', at)
        local value = literals[word]
        if value == nil then value = tonumber(word) or expected('value', at) end
        return value, at + #word
    end
    if depth > DEPTH_MAX then
        fail('Found too many nested data structures (%d) at character %d', depth, at)
    end
    local result = {}
    local first, first_at = peek(text, at + 1)
    if first == closer then return result, first_at + 1 end
    repeat
        local key = #result + 1
        if closer == '}' then
            character, at = peek(text, at + 1)
            if character ~= '"' then expected('object key string', at) end
            key, at = read_string(text, at + 1)
            character, at = peek(text, at)
            if character ~= ':' then expected('colon', at) end
        end
        result[key], at = read(text, at + 1, depth + 1)
        character, at = peek(text, at)
    until character ~= ','
    if character ~= closer then expected('comma or ' .. closer, at) end
    return result, at + 1
end

local function decode(text, depth)
    if type(text) ~= 'string' and type(text) ~= 'number' then
        fail("bad argument #1 to 'decode' (string expected, got %s)", type(text))
    end
    text = tostring(text)
    local value, after = read(text, 1, depth)
    local rest, at = peek(text, after)
    if rest ~= '' then expected('the end', at) end
    return value
end

-- Errors are prefixed with the script's line number, except for the out-of-memory error, which the
-- prelude recognizes by its exact text.
local function exported(name, convert)
    return function(...)
        if select('#', ...) ~= 1 then
            error("bad argument #1 to '" .. name .. "' (expected 1 argument)", 2)
        end
        local is_done, result = pcall(convert, (...), 1)
        if not is_done then error(result, result == 'not enough memory' and 0 or 2) end
        return result
    end
end

return {encode = exported('encode', encode), decode = exported('decode', decode), null = null}
