-- Tracks how far the loading of a plugin has relied on things that the linter only simulates. This is the "doubt". A
-- failure after such a use may be the linter's own, so it is not reported as an error of the plugin.
--
-- A stand-in replaces something unknown, such as a library, and accepts every use. An imitation is a working
-- replacement, such as `ngx`, whose results may differ from the real ones.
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
  -- Whether code has looped over a stand-in. A list that it built that way lacks entries.
  has_listed_standin = false,
}

function M.raise(level, cause)
  if level >= M.level then
    M.level, M.cause = level, cause
  end
end
local function guess(cause)
  M.raise(M.GUESSED, cause)
end
M.guess = guess

-- Stand-ins -----------------------------------------------------------------------------------------------------------

-- How often one stand-in may be called before it returns nil, so that loops over its results end.
local MAX_CALLS = 64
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

function M.is_standin(value)
  return states[value] ~= nil
end

-- Records a guess if the value is a stand-in.
local function guess_if_standin(value)
  if states[value] then
    guess(states[value].name)
  end
end

function standin_mt.__index(self, key)
  local state = states[self]
  M.raise(M.TOUCHED, state.name)
  if key == nil then
    return nil
  end
  if state.given[key] ~= nil then
    return state.given[key]
  end
  state.made[key] = state.made[key] or standin(state.name .. "." .. tostring(key))
  return state.made[key]
end
function standin_mt.__newindex(self, key, value)
  states[self].given[key] = value
end
function standin_mt.__call(self, ...)
  local state = states[self]
  M.raise(M.TOUCHED, state.name)
  for index = 1, select("#", ...) do
    -- The real function may fill a table or call a function.
    local argument = select(index, ...)
    if not states[argument] and (type(argument) == "table" or type(argument) == "function") then
      guess_if_standin(self)
    end
  end
  state.calls = state.calls + 1
  if state.calls > MAX_CALLS then
    return guess_if_standin(self)
  end
  return standin(state.name .. "()")
end

-- An operator has to return a plain value, so its result is a guess.
local function numeric_operand(left, right)
  return type(left) == "number" and left or type(right) == "number" and right or 0
end
for event, result in
  next,
  {
    __tostring = function(self)
      return states[self].name
    end,
    __pairs = function(self)
      M.has_listed_standin = true
      return next, states[self].given, nil
    end,
    __concat = function(left, right)
      return tostring(left) .. tostring(right)
    end,
    __len = function()
      M.has_listed_standin = true
      return 0
    end,
    __lt = function()
      return false
    end,
    __le = function()
      return true
    end,
    __add = numeric_operand,
    __sub = numeric_operand,
    __mul = numeric_operand,
    __div = numeric_operand,
    __mod = numeric_operand,
    __pow = numeric_operand,
    __unm = numeric_operand,
  }
do
  standin_mt[event] = function(left, right)
    guess_if_standin(left)
    guess_if_standin(right)
    return result(left, right)
  end
end

-- These functions of Lua see a stand-in as an empty table, and call no metamethod.
for library, names in
  next,
  {
    [_G] = "type next ipairs unpack rawget rawlen tonumber setmetatable",
    [table] = "concat unpack insert remove sort move getn maxn",
  }
do
  for name in names:gmatch("%S+") do
    local original = library[name]
    library[name] = original
      and function(...)
        local first, second = ...
        if states[first] or states[second] then
          M.has_listed_standin = M.has_listed_standin or name == "ipairs" or name == "next" or name == "unpack"
          guess_if_standin(first)
          guess_if_standin(second)
        end
        return original(...)
      end
  end
end
function _G.getmetatable(value)
  if states[value] then
    guess_if_standin(value)
    return nil
  end
  return getmetatable(value)
end

-- Imitations ----------------------------------------------------------------------------------------------------------

-- Patterns for the members that act as Kong's do while it loads plugins: they have no effect, throw or are absent.
local EXACT = {
  "^ngx%.log$",
  "^ngx%.get_phase$",
  "^ngx%.req%.",
  "^ngx%.timer%.at$",
  "^ngx%.timer%.every$",
  "^kong%.log%.",
  "^kong%.request%.",
  "^kong%.response%.",
  "^kong%.service%.",
  "^kong%.client%.",
  "^kong%.router%.",
  "^cjson.*%.new$",
  "^cjson.*%.%a+code_",
}
-- Members that Kong may lack too while it loads plugins, so reading them as nil is no guess.
local ABSENT = {
  ["kong.cache"] = true,
  ["kong.core_cache"] = true,
  ["kong.worker_events"] = true,
  ["kong.cluster_events"] = true,
  ["kong.telemetry"] = true,
}

local function is_exact(path)
  for _, pattern in next, EXACT do
    if find(path, pattern) then
      return true
    end
  end
  return false
end

local imitations = setmetatable({}, { __mode = "k" })

-- Makes it a guess to call a function of a library, or to read a member that it lacks. `depth` includes inner tables.
function M.imitate(library, name, depth)
  if type(library) == "function" then
    return function(...)
      guess(name)
      return library(...)
    end
  end
  if type(library) ~= "table" or states[library] or imitations[library] then
    return library
  end
  imitations[library] = true

  -- Wrap each function, so that a call records a guess.
  for key, value in next, library do
    local path = name .. "." .. tostring(key)
    if type(value) == "function" and not is_exact(path) or type(value) == "table" and depth and depth > 0 then
      rawset(library, key, M.imitate(value, path, depth and depth - 1))
    end
  end

  -- Extend a copy of the metatable, so that reading a missing member records one too.
  local mt = {}
  for event, handler in next, getmetatable(library) or {} do
    mt[event] = handler
  end
  local inherited = mt.__index or {}
  function mt.__index(self, key)
    local value
    if type(inherited) == "function" then
      value = inherited(self, key)
    else
      value = inherited[key]
    end
    local path = name .. "." .. tostring(key)
    if value == nil and not ABSENT[path] then
      guess(path)
    end
    return value
  end
  return setmetatable(library, mt)
end

-- A view of values that may differ on a node. Reading one raises the doubt to `level`.
function M.assumed(values, name, level)
  return setmetatable({}, {
    __index = function(_, key)
      if values[key] ~= nil then
        M.raise(level, name .. "." .. tostring(key))
      end
      return values[key]
    end,
    __pairs = function()
      guess(name)
      return next, values, nil
    end,
  })
end

return M
