-- Loads a plugin's modules and writes JSON, for inspect.lua and values.lua.
local host, env, meta = ...
local prefix = "kong.plugins." .. host.plugin .. "."
local is_simulated = env.doubt.is_standin

-- Limit for nested definitions and values; it also ends cycles.
local MAX_DEPTH = 24

-- JSON ----------------------------------------------------------------------------------------------------------------

local function json_string(text)
  return '"' .. text:gsub('[%c"\\]', function(c)
    return string.format("\\u%04x", c:byte())
  end) .. '"'
end

-- `members` maps names to JSON.
local function json_object(members)
  local parts = {}
  for name, text in pairs(members) do
    parts[#parts + 1] = json_string(tostring(name)) .. ":" .. text
  end
  table.sort(parts)
  return "{" .. table.concat(parts, ",") .. "}"
end

local function to_json(value, depth)
  local kind = type(value)
  if value == nil or value == host.null then
    return "null"
  end
  if kind == "boolean" then
    return tostring(value)
  end
  if kind == "number" and value == value and math.abs(value) ~= math.huge then
    return value % 1 == 0 and string.format("%.0f", value) or tostring(value)
  end
  if kind == "string" or kind == "number" or is_simulated(value) then
    return json_string(tostring(value))
  end
  if kind ~= "table" or (depth or 0) > MAX_DEPTH then
    return json_string("<" .. kind .. ">")
  end

  local members = {}
  for key, inner in pairs(value) do
    members[key] = to_json(inner, (depth or 0) + 1)
  end
  return meta.is_array(value) and "[" .. table.concat(members, ",") .. "]" or json_object(members)
end

-- Loading -------------------------------------------------------------------------------------------------------------

local function try_require(module)
  host.loading(module)
  local ok, result = env.raw_xpcall(function()
    return require(prefix .. module)
  end, tostring)
  env.pcall_depth = 0
  return ok, result
end

-- Returns the module's table, or nil and why. A second try has stand-ins for what the module wanted from the node.
local function load(module)
  local before = env.loaded()
  local ok, result = try_require(module)
  if not ok and #env.node_needs > 0 then
    env.unload(before)
    env.simulates_node = true
    ok, result = try_require(module)
    env.simulates_node = false
  end
  if not ok then
    return nil, (result:gsub("^error loading module '[^\n]*\n%s*", ""):match("[^\n]*"))
  end
  if type(result) ~= "table" then
    return nil, module .. ".lua returns no table"
  end
  return result
end

return { MAX_DEPTH = MAX_DEPTH, json_string = json_string, json_object = json_object, to_json = to_json, load = load }
