-- Returns the function that runs a script.
--
-- Scripts share one Lua state, but never a reachable table: each script gets its own globals, and
-- its own copy of every library that it uses. `getfenv` and `setfenv` are omitted, because they
-- would expose the real globals.
local send, sha1hex, random_seed, version, cjson = ...
local major, minor, patch = version:match('(%d+)%.(%d+)%.(%d+)')

-- Whether the running script has called `redis.setresp(3)`.
local is_resp3 = false

local redis = {
    sha1hex = sha1hex,
    REDIS_VERSION = version, REDIS_VERSION_NUM = major * 65536 + minor * 256 + patch,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
}

function redis.pcall(...)
    return send({...}, select('#', ...), is_resp3)
end

-- A failed command raises its error reply as a table. The script can catch it; otherwise it becomes
-- the script's reply.
function redis.call(...)
    local reply = send({...}, select('#', ...), is_resp3)
    if type(reply) == 'table' and reply.err then
        error(reply)
    end
    return reply
end

function redis.setresp(protocol)
    protocol = tonumber(protocol)
    if protocol ~= 2 and protocol ~= 3 then
        error('RESP version must be 2 or 3.', 2)
    end
    is_resp3 = protocol == 3
end

function redis.error_reply(text) return {err = text} end
function redis.status_reply(text) return {ok = text} end

-- No-ops for compatibility with older Redis versions. Scripts always use effects replication.
function redis.replicate_commands() return true end
function redis.set_repl() end
function redis.log() end

-- Lua's own `unpack` has an integer overflow in its element count (CVE-2025-46817). The bounds
-- checks below prevent it, and also reject NaN.
local function safe_unpack(list, first, last)
    if type(list) ~= 'table' then
        error("bad argument #1 to 'unpack' (table expected, got " .. type(list) .. ')', 2)
    end
    -- The arguments count towards Lua's limit of 8,000 values.
    if first == nil and last == nil then
        return unpack(list)
    end
    first, last = tonumber(first or 1), tonumber(last or #list)
    if not (first and last) then
        error("bad argument to 'unpack' (number expected)", 2)
    end
    if not (first > -1e9 and first < 1e9 and last > -1e9 and last < 1e9) then
        error('too many results to unpack', 2)
    end
    return unpack(list, first, last)
end

local function is_error_reply(value)
    return type(value) == 'table' and type(rawget(value, 'err')) == 'string'
end

-- Redis has no script memory limit, so a script fails even if it catches an out-of-memory error.
local is_out_of_memory = false
local function note_memory(is_done, ...)
    is_out_of_memory = is_out_of_memory or (not is_done and (...) == 'not enough memory')
    return is_done, ...
end
local function noting_xpcall(body, handler)
    -- `cjson` raises the error again, and the handler could then replace its text.
    return note_memory(xpcall(body, function(why)
        note_memory(false, why)
        return handler(why)
    end))
end

-- As in Redis, `pcall` returns the error of a command as a string, so a script can concatenate it.
local function caught(is_done, ...)
    if not is_done and is_error_reply((...)) then
        return false, rawget((...), 'err')
    end
    return note_memory(is_done, ...)
end
local function text_pcall(...) return caught(pcall(...)) end

-- All strings share one metatable, which would expose the real `string` library.
getmetatable('').__metatable = false
string.dump, string.gfind = nil, nil

local libraries = {
    redis = redis, server = redis, string = string, table = table, math = math, cjson = cjson,
}
local shared = {
    assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next,
    pairs = pairs, pcall = text_pcall, rawequal = rawequal, rawget = rawget, rawset = rawset,
    select = select, setmetatable = setmetatable, tonumber = tonumber, tostring = tostring,
    type = type, unpack = safe_unpack, xpcall = noting_xpcall, _VERSION = _VERSION,
}

-- Populates a script's globals lazily. As in Redis, a misspelt variable is an error.
local on_demand = {__metatable = false}
function on_demand.__index(globals, name)
    local value, library = shared[name], libraries[name]
    if library then
        value = {}
        for key, member in next, library do
            value[key] = member
        end
        if library == math then
            -- An earlier script may have set the seed.
            math.randomseed(random_seed())
        end
    elseif not value then
        name = tostring(name)
        error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
    end
    globals[name] = value
    return value
end

local function reject_global(_, name)
    error("Attempt to modify a readonly table: declare '" .. tostring(name) .. "' as local", 2)
end

local no_globals = {}

-- Returns the reply, whether it follows the rules of RESP3, and whether the memory ran out.
return function(script, digest, keys, arguments)
    is_resp3, is_out_of_memory = false, false
    local environment = {}
    local globals = setmetatable({KEYS = keys, ARGV = arguments, _G = environment}, on_demand)
    setmetatable(environment, {__index = globals, __newindex = reject_global})
    local is_done, result = pcall(setfenv(script, environment))
    note_memory(is_done, result)
    -- The compiled script is cached, and must not keep the arguments alive.
    setfenv(script, no_globals)
    if is_out_of_memory then
        return nil, false, true
    elseif is_done or is_error_reply(result) then
        return result, is_resp3, false
    elseif type(result) ~= 'string' and type(result) ~= 'number' then
        -- Errors raised by Rust functions are userdata.
        result = type(result) == 'userdata' and tostring(result):match('[^\n]*') or 'unknown error'
    end
    return {err = 'ERR ' .. result .. ' script: ' .. digest}, false, false
end
