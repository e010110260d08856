-- The sandbox for the scripts of Redis clients: what a script may use, and how long it may run.
--
-- `interpreter.py` runs this file once for each Lua state. It passes in the value for JSON's null,
-- two functions that switch the memory limit on and off, and the Python functions behind the
-- libraries. The file returns two functions: `compile` compiles a script, and `start` runs one.
--
-- The Python functions never raise, because a script could use a Python exception to escape from
-- the sandbox. They return `{err = ...}` instead. If that table also has `ends`, the script is
-- aborted, whatever it does with the error.
--
-- `call` executes a Redis command, and `call_list` does so with the arguments in a table. `defer`
-- queues a command whose reply is not needed.

local null, limit_memory, lift_memory_limit, call, call_list, defer,
  json_encode, json_decode, msgpack_pack, msgpack_unpack, sha1, bit_operation = ...
local create, resume, hook = coroutine.create, coroutine.resume, debug.sethook
local loadstring, setfenv, setmetatable, rawset = loadstring, setfenv, setmetatable, rawset
local error, type, tostring, tonumber, seed, unpack = error, type, tostring, tonumber, math.randomseed, unpack

-- Lua's own limit on the results of `unpack`. Its check fails for numbers near 2^31, which crashes
-- the process, so `safe_unpack` checks first.
local UNPACKED_MAX = 8000

local ARGUMENTS_MAX = 1000 -- From this number on, a command's arguments go to Python in a table.

local thread -- The coroutine of the script that is running.

local protected_depth = 0 -- How many calls of `pcall` and `xpcall` are in progress.

local limit_met -- The `RedisLimit` that the running script has met within Lua, if any.

-- Ends the running script with the error `reason`.
local function abort_script(reason)
  -- If the script catches the error, this hook raises it again at each further instruction.
  hook(thread, function() error(reason, 0) end, "", 1)
  error(reason, 0)
end

-- Wraps a Python function so that it runs without the memory limit. Python allocates its results in
-- Lua's memory, at a point where nothing would catch an out-of-memory error.
local function unlimited(python_function)
  return function(...)
    lift_memory_limit()
    local result = python_function(...)
    limit_memory()
    if type(result) == "table" and result.ends then abort_script(result.err) end
    return result
  end
end

json_encode, json_decode, bit_operation = unlimited(json_encode), unlimited(json_decode), unlimited(bit_operation)
call, call_list, defer = unlimited(call), unlimited(call_list), unlimited(defer)
msgpack_pack, msgpack_unpack, sha1 = unlimited(msgpack_pack), unlimited(msgpack_unpack), unlimited(sha1)

-- Executes a Redis command, and returns its reply or an error table. A Python function accepts
-- slightly fewer arguments than `unpack` can produce, so many arguments are passed in a table.
local function call_command(...)
  local count = select("#", ...)
  if count < ARGUMENTS_MAX then return call(...) end
  return call_list({...}, count)
end

-- Raises `result` if it is an error table, and returns it otherwise.
local function raise_if_error(result)
  if type(result) == "table" and result.err then error(result, 0) end
  return result
end

-- Wraps a function that returns error tables so that it raises them.
local function raising(wrapped)
  return function(...) return raise_if_error(wrapped(...)) end
end

local function refuse_write() error("Attempt to modify a readonly table", 2) end

-- What `getmetatable` returns for a table that a script may not change.
local read_only_marker = setmetatable({}, {__newindex = refuse_write, __metatable = false})

-- The set of the read-only tables that all scripts share.
local shared = {[read_only_marker] = true}

-- Returns a read-only proxy for the table `library`.
local function read_only(library)
  local proxy = setmetatable({}, {__index = library, __newindex = refuse_write, __metatable = read_only_marker})
  shared[proxy] = true
  return proxy
end

local function safe_rawset(table, key, value)
  if shared[table] then error("Attempt to modify a readonly table", 2) end
  return rawset(table, key, value)
end

local function safe_setmetatable(table, metatable)
  if type(table) == "table" and getmetatable(table) == read_only_marker then
    error("Attempt to modify a readonly table", 2)
  end
  return setmetatable(table, metatable)
end

local function leave_protected_call(succeeded, ...)
  protected_depth = protected_depth - 1
  -- Lua's errors have no types, so only its text shows that an allocation has failed.
  if not succeeded and (...) == "not enough memory" then limit_met = "script_memory" end
  return succeeded, ...
end

-- Wraps Lua's `pcall` or `xpcall` so that it maintains `protected_depth`.
local function with_depth_count(protected)
  return function(...)
    -- With too few arguments the call itself raises an error, so it must not be counted.
    if select("#", ...) < (protected == pcall and 1 or 2) then return protected(...) end
    protected_depth = protected_depth + 1
    return leave_protected_call(protected(...))
  end
end

local pcall, xpcall = with_depth_count(pcall), with_depth_count(xpcall)

-- Converts the results of `pcall`. As in Redis, a command's error is its text, not a table.
local function with_error_text(succeeded, result, ...)
  if not succeeded and type(result) == "table" and type(result.err) == "string" then return false, result.err end
  return succeeded, result, ...
end

-- Returns the text for `redis.error_reply`. A text of several words is taken to begin with its own
-- error code; any other gets the code ERR.
local function with_error_code(text)
  text = tostring(text)
  if text:sub(1, 1) == "-" then text = text:sub(2) end
  if not text:find(" ", 1, true) then return "ERR " .. text end
  return text
end

local null_metatable = getmetatable(null)
null_metatable.__tostring, null_metatable.__metatable = function() return "null" end, false

-- Wraps a function so that it requires exactly one argument.
local function unary(wrapped)
  return function(...)
    if select("#", ...) ~= 1 then error("wrong number of arguments", 2) end
    return wrapped((...))
  end
end

-- Implements `cjson.decode`. Python returns the value in a list, so that it cannot look like an error.
local function decode_json(text) return raise_if_error(json_decode(text))[1] end

-- Lua's `unpack`, with a check against `UNPACKED_MAX`.
local function safe_unpack(list, first, last)
  if not first and not last and #list < UNPACKED_MAX then return unpack(list) end
  first, last = first or 1, last or #list
  if not ((tonumber(last) or 0) - (tonumber(first) or 0) < UNPACKED_MAX) then
    error("too many results to unpack", 2)
  end
  return unpack(list, first, last)
end

-- The next three functions implement `cmsgpack.unpack`, `unpack_limit` and `unpack_one`.
local function unpack_all(data)
  local values = raise_if_error(msgpack_unpack(data, 0, 0)) -- No limit, and no offset.
  return safe_unpack(values, 1, values.n)
end

local function unpack_limit(data, limit, offset)
  local values = raise_if_error(msgpack_unpack(data, limit, offset or 0))
  return values.next, safe_unpack(values, 1, values.n)
end

local function unpack_one(data, offset) return unpack_limit(data, 1, offset) end

-- The `redis` library. Its functions for logging and replication exist, but do nothing.
local redis = {
  call = raising(call_command),
  pcall = call_command,
  sha1hex = unary(raising(sha1)),
  error_reply = function(text) return {err = with_error_code(text)} end,
  status_reply = function(text) return {ok = tostring(text)} end,
  log = function() end,
  replicate_commands = function() return true end,
  set_repl = function() end,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
}

-- Sends a command without waiting for its reply, unless it has too many arguments for `defer`.
local function defer_command(...)
  raise_if_error((select("#", ...) < ARGUMENTS_MAX and defer or call_command)(...))
end

-- Returns the function to use for a call whose result the script ignores; see `statements.py`.
--
-- Outside `pcall` and `xpcall`, nothing can catch a command's error. That error ends the script
-- whenever the node finds it, and all effects of the script are discarded. So the script need not
-- wait for the command.
local function without_reply(callee)
  return protected_depth == 0 and callee == redis.call and defer_command or callee
end

local bit = {}
for name in ("tobit tohex bnot band bor bxor lshift rshift arshift rol ror bswap"):gmatch("%a+") do
  bit[name] = function(...) return raise_if_error(bit_operation(name, ...)) end
end

-- Hide the metatable of strings, through which a script could change the real `string` library.
getmetatable("").__metatable = false

-- All global variables that a script can see, except KEYS, ARGV and _G.
local globals = {
  redis = read_only(redis), server = read_only(redis),
  string = read_only(string), table = read_only(table), math = read_only(math),
  os = read_only({clock = os.clock}), bit = read_only(bit),
  cjson = read_only({encode = unary(raising(json_encode)), decode = unary(decode_json), null = null}),
  cmsgpack = read_only({pack = raising(msgpack_pack), unpack = unpack_all,
    unpack_one = unpack_one, unpack_limit = unpack_limit}),
  assert = assert, error = error, ipairs = ipairs, next = next, pairs = pairs,
  pcall = function(...) return with_error_text(pcall(...)) end,
  rawequal = rawequal, rawget = rawget, rawset = safe_rawset, select = select, tonumber = tonumber,
  tostring = tostring, type = type, unpack = safe_unpack, xpcall = xpcall, _VERSION = _VERSION,
  setmetatable = safe_setmetatable, getmetatable = getmetatable, __without_reply = without_reply,
}

-- As in Redis, it is an error to read an unknown global variable, or to create one.
local environment_metatable = {
  __index = function(environment, name)
    if name == "_G" then return environment end
    local value = globals[name]
    if value == nil then
      error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
    end
    return value
  end,
  __newindex = function(_, name)
    error("Attempt to modify a readonly table: global variable '" .. tostring(name) .. "'", 2)
  end,
  __metatable = read_only_marker,
}

-- Returns the script `text` as a function, or nil and an error message.
local function compile(text)
  limit_memory()
  local script, reason = loadstring(text, "@user_script")
  lift_memory_limit()
  if script then return script end
  return nil, reason
end

-- Runs a compiled script in a new environment. Returns whether it has succeeded, its result or its
-- error, and `limit_met`.
local function start(script, keys, arguments, instructions_max, random_seed)
  limit_memory()
  local environment = {}
  rawset(environment, "KEYS", keys)
  rawset(environment, "ARGV", arguments)
  setfenv(script, setmetatable(environment, environment_metatable))
  seed(random_seed)
  protected_depth = 0
  limit_met = nil
  thread = create(script)
  hook(thread, function()
    limit_met = "script_instructions"
    abort_script("the script takes too long")
  end, "", instructions_max)
  local succeeded, result = resume(thread)
  lift_memory_limit()
  return succeeded, result, limit_met
end

return compile, start
