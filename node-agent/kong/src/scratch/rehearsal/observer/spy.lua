-- Wraps functions and tables, to see how plugins use them.
--
-- An error must still name the plugin's line. So a wrapper ends in a tail call, which leaves no frame.
local records = require "kctl.records"
local sources = require "kctl.sources"

local spy = {}

local OWN_SOURCE = debug.getinfo(1, "S").source
-- What these files read serves Kong, as `Accept` does in `kong.response.error`.
local INTERNAL_SOURCES = { "kong/pdk/", "kong/tools/", "kong/tracing/", "kong/observability/", "resty/core/", "^=pdk$" }
local MAX_FIELD_DEPTH = 4

local getinfo = debug.getinfo
local get_call = records.get_call
local get_metatable = debug.getmetatable
-- By the spy's metatable; false if the table had no metatable.
local original_metatables = setmetatable({}, { __mode = "k" })

local function classify(source)
  if source == OWN_SOURCE or source == "=[C]" or source:find("kong/globalpatches", 1, true) then
    return "wrapper"
  end
  for _, pattern in ipairs(INTERNAL_SOURCES) do
    if source:find(pattern) and not source:find("kong/plugins/", 1, true) then
      return "kong"
    end
  end
  return "plugin"
end

local kinds = setmetatable({}, { __mode = "k", __index = function(self, caller)
  self[caller] = classify(getinfo(caller, "S").source)
  return self[caller]
end })

-- Returns whether a plugin or its library has called the wrapper, and the calling function if known.
local function is_used_by_plugin()
  for level = 3, math.huge do
    local frame = getinfo(level, "f")
    if not frame then
      return true
    end
    local kind = kinds[frame.func]
    if kind ~= "wrapper" then
      return kind == "plugin", frame.func
    end
  end
end

function spy.find_caller()
  local is_plugin, caller = is_used_by_plugin()
  return is_plugin and caller
end

-- Kong's versions differ in their functions, so a missing one is skipped.
local function replace(owner, names, wrap)
  for name in names:gmatch("%S+") do
    if owner and type(owner[name]) == "function" then
      owner[name] = wrap(owner[name])
    end
  end
end

-- Calls `note` with the arguments, before a plugin's call of one of these functions.
function spy.before(owner, names, note)
  replace(owner, names, function(original)
    return function(...)
      if get_call() and is_used_by_plugin() then
        note(...)
      end
      return original(...)
    end
  end)
end

-- As `spy.before`, but also if the plugin uses them through Kong.
function spy.on_any_call(owner, names, note)
  replace(owner, names, function(original)
    return function(...)
      if get_call() then
        note(...)
      end
      return original(...)
    end
  end)
end

local function pack(...)
  return { count = select("#", ...), ... }
end

-- Calls `note` with the first result and the arguments. The functions must be safe to repeat: after
-- an error they run again, to throw it from the plugin's line.
function spy.after(owner, names, note)
  replace(owner, names, function(original)
    return function(...)
      if get_call() and is_used_by_plugin() then
        local results = pack(pcall(original, ...))
        if results[1] then
          note(results[2], ...)
          return unpack(results, 2, results.count)
        end
      end
      return original(...)
    end
  end)
end

-- Calls `notes[key](caller)` before a plugin reads a computed field, such as `ngx.status`.
function spy.on_properties(object, notes)
  local metatable = get_metatable(object)
  local read = metatable.__index
  metatable.__index = function(self, key)
    if get_call() and notes[key] then
      local is_plugin, caller = is_used_by_plugin()
      if is_plugin then
        notes[key](caller)
      end
    end
    return read(self, key)
  end
end

-- Calls `note(key, value)` when a plugin looks up a name that the table does not store. The table
-- keeps its content, because a proxy would look empty to `next` and to libraries in C.
function spy.on_missing_keys(object, note)
  local original = get_metatable(object)
  if original_metatables[original] ~= nil then
    return
  end
  local metatable = {}
  for event, handler in pairs(original or {}) do
    metatable[event] = handler
  end
  local fallback = metatable.__index
  metatable.__index = function(self, key)
    local value
    if type(fallback) == "function" then
      value = fallback(self, key)
    elseif fallback then
      value = fallback[key]
    end
    if type(key) == "string" and get_call() and is_used_by_plugin() then
      note(key, value)
    end
    return value
  end
  original_metatables[metatable] = original or false
  debug.setmetatable(object, metatable)
end

local names_by_config = setmetatable({}, { __mode = "k" })

local function is_configured(call, name)
  if type(call.config) ~= "table" then
    return false
  end
  if not names_by_config[call.config] then
    local names = {}
    for _, text in ipairs(records.list_config_texts(call)) do
      names[sources.normalise(text)] = true
    end
    names_by_config[call.config] = names
  end
  return names_by_config[call.config][name]
end

-- Lua shows no reading of a stored key. It counts as read if the code or configuration names it.
local function list_named_keys(object)
  local call = get_call()
  local named = {}
  for key in next, object do
    local name = type(key) == "string" and sources.normalise(key)
    if name and (SETUP.measured[call.plugin] and sources.is_mentioned(name) or is_configured(call, name)) then
      named[key] = true
    end
  end
  return records.sort_keys(named)
end

-- Calls `note(key, value)` for the keys that a plugin reads in headers or arguments.
function spy.on_keys(object, note)
  if type(object) == "table" then
    spy.on_missing_keys(object, note)
    for _, key in ipairs(list_named_keys(object)) do
      note(key, object[key])
    end
  end
end

-- Calls `note(name)` for the fields that a plugin reads in a decoded body. Nested names have dots.
function spy.on_fields(object, note, depth)
  depth = depth or 1
  -- cjson recognises a list by its very metatable.
  if type(object) ~= "table" or get_metatable(object) or object[1] ~= nil or depth > MAX_FIELD_DEPTH then
    return
  end
  spy.on_keys(object, function(key, value)
    note(key)
    spy.on_fields(value, function(name) note(key .. "." .. name) end, depth + 1)
  end)
end

-- Some libraries tell plain data from objects by the metatable.
function spy.hide_metatables()
  local real_getmetatable = getmetatable
  _G.getmetatable = function(...)
    local original = original_metatables[get_metatable((...))]
    if original == nil then
      return real_getmetatable(...)
    end
    return original or nil
  end
end

return spy
