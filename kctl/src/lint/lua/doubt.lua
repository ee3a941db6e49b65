-- Stand-ins for what the linter lacks, and the record of how far a load has relied on them. A failure after such a use
-- may be the linter's own, so it is no error of the plugin.
local type, next, select, tostring, getmetatable, setmetatable, rawset, find =
  type, next, select, tostring, getmetatable, setmetatable, rawset, string.find

-- `level` is one of the following, and `cause` names the last use of that level.
local M = {
  NONE = 0,
  -- The code got a stand-in, or a value that is nearly right. It may throw because of that, but its plain values hold.
  TOUCHED = 1,
  -- The code got a plain value that is made up, or missed one. Anything that it builds may be wrong.
  GUESSED = 2,
  level = 0,
}

function M.raise(level, cause)
  if level >= M.level then M.level, M.cause = level, cause end
end
local function guess(cause) M.raise(M.GUESSED, cause) end
M.guess = guess

-- Stand-ins -----------------------------------------------------------------------------------------------------------

-- How often one stand-in may be called before it returns nil, so that loops over its results end.
local MOST_CALLS = 64
-- Stand-in -> { name, calls, given = the fields that were set, made = those that were only read }.
local states = setmetatable({}, { __mode = "k" })
local standin_mt = { __metatable = false }

-- A table that accepts every use. `given` has the fields whose values are known.
local function standin(name, given)
  local made = setmetatable({}, standin_mt)
  states[made] = { name = name, calls = 0, given = given or {}, made = {} }
  return made
end
M.standin = standin

function M.is_standin(value) return states[value] ~= nil end

-- Records a guess if the value is a stand-in.
local function reveal(value)
  if states[value] then guess(states[value].name) end
end

function standin_mt.__index(self, key)
  local state = states[self]
  M.raise(M.TOUCHED, state.name)
  if key == nil then return nil end
  if state.given[key] ~= nil then return state.given[key] end
  state.made[key] = state.made[key] or standin(state.name .. "." .. tostring(key))
  return state.made[key]
end
function standin_mt.__newindex(self, key, value) states[self].given[key] = value end
function standin_mt.__call(self, ...)
  local state = states[self]
  M.raise(M.TOUCHED, state.name)
  for index = 1, select("#", ...) do
    -- The real function may fill a table or call a function.
    local argument = select(index, ...)
    if not states[argument] and (type(argument) == "table" or type(argument) == "function") then reveal(self) end
  end
  state.calls = state.calls + 1
  if state.calls > MOST_CALLS then return reveal(self) end
  return standin(state.name .. "()")
end

local function number(left, right) return type(left) == "number" and left or type(right) == "number" and right or 0 end
for event, result in next, {
  __tostring = function(self) return states[self].name end,
  __pairs = function(self) return next, states[self].given, nil end,
  __concat = function(left, right) return tostring(left) .. tostring(right) end,
  __len = function() return 0 end, __lt = function() return false end, __le = function() return true end,
  __add = number, __sub = number, __mul = number, __div = number, __mod = number, __pow = number, __unm = number,
} do
  standin_mt[event] = function(left, right)
    reveal(left)
    reveal(right)
    return result(left, right)
  end
end

-- These functions of Lua see a stand-in as an empty table, and call no metamethod.
for library, names in next, {
  [_G] = "type next ipairs unpack rawget rawlen tonumber setmetatable",
  [table] = "concat unpack insert remove sort move getn maxn",
} do
  for name in names:gmatch("%S+") do
    local real = library[name]
    library[name] = real and function(...)
      local first, second = ...
      if states[first] or states[second] then reveal(first) reveal(second) end
      return real(...)
    end
  end
end
function _G.getmetatable(value)
  if states[value] then reveal(value) return nil end
  return getmetatable(value)
end

-- Imitations ----------------------------------------------------------------------------------------------------------

-- Patterns for the members that act as Kong's do while it loads plugins: they have no effect, throw or are absent.
local EXACT = { "^ngx%.log$", "^ngx%.get_phase$", "^ngx%.req%.", "^ngx%.timer%.at$", "^ngx%.timer%.every$",
  "^kong%.log%.", "^kong%.request%.", "^kong%.response%.", "^kong%.service%.", "^kong%.client%.", "^kong%.router%.",
  "^cjson.*%.new$", "^cjson.*%.%a+code_" }
local ABSENT = { ["kong.cache"] = true, ["kong.core_cache"] = true, ["kong.worker_events"] = true,
  ["kong.cluster_events"] = true, ["kong.telemetry"] = true }

local function is_exact(path)
  for _, pattern in next, EXACT do
    if find(path, pattern) then return true end
  end
  return false
end

local imitations = setmetatable({}, { __mode = "k" })

-- Makes it a guess to call a function of a library, or to read a member that it lacks. `depth` includes inner tables.
function M.imitate(library, name, depth)
  if type(library) == "function" then return function(...) guess(name) return library(...) end end
  if type(library) ~= "table" or states[library] or imitations[library] then return library end
  imitations[library] = true

  for key, value in next, library do
    local path = name .. "." .. tostring(key)
    if type(value) == "function" and not is_exact(path) or type(value) == "table" and depth and depth > 0 then
      rawset(library, key, M.imitate(value, path, depth and depth - 1))
    end
  end

  local mt = {}
  for event, handler in next, getmetatable(library) or {} do mt[event] = handler end
  local inherited = mt.__index or {}
  function mt.__index(self, key)
    local value
    if type(inherited) == "function" then value = inherited(self, key) else value = inherited[key] end
    local path = name .. "." .. tostring(key)
    if value == nil and not ABSENT[path] then guess(path) end
    return value
  end
  return setmetatable(library, mt)
end

-- A view of values that may differ on a node. Reading one raises the doubt to `level`.
function M.assumed(values, name, level)
  return setmetatable({}, {
    __index = function(_, key)
      if values[key] ~= nil then M.raise(level, name .. "." .. tostring(key)) end
      return values[key]
    end,
    __pairs = function() guess(name) return next, values, nil end,
  })
end

return M
