-- Loads a plugin's handler and schema, and gives host.inspected the JSON of an `Inspection` (inspect.rs).
local host, around, meta = ...
local prefix = "kong.plugins." .. host.plugin .. "."

-- Limit for nested definitions and values; it also ends cycles.
local MOST_DEPTH = 24
-- Attributes that hold other fields, or that do not affect a configuration.
local SKIPPED = { fields = true, elements = true, keys = true, values = true, schema = true, description = true,
  examples = true, entity_checks = true, shorthand_fields = true, shorthands = true }

local is_simulated = around.doubt.is_standin

-- JSON ----------------------------------------------------------------------------------------------------------------

local function quoted(text)
  return '"' .. text:gsub('[%c"\\]', function(c) return string.format("\\u%04x", c:byte()) end) .. '"'
end

-- `members` maps names to JSON.
local function object(members)
  local parts = {}
  for name, text in pairs(members) do parts[#parts + 1] = quoted(tostring(name)) .. ":" .. text end
  table.sort(parts)
  return "{" .. table.concat(parts, ",") .. "}"
end

local function json(value, depth)
  local kind = type(value)
  if value == nil or value == host.null then return "null" end
  if kind == "boolean" then return tostring(value) end
  if kind == "number" and value == value and math.abs(value) ~= math.huge then
    return value % 1 == 0 and string.format("%.0f", value) or tostring(value)
  end
  if kind == "string" or kind == "number" or is_simulated(value) then return quoted(tostring(value)) end
  if kind ~= "table" or (depth or 0) > MOST_DEPTH then return quoted("<" .. kind .. ">") end

  local members = {}
  for key, inner in pairs(value) do members[key] = json(inner, (depth or 0) + 1) end
  return meta.is_array(value) and "[" .. table.concat(members, ",") .. "]" or object(members)
end

-- Loading -------------------------------------------------------------------------------------------------------------

local function try(module)
  host.loading(module)
  local ok, result = around.raw_xpcall(function() return require(prefix .. module) end, tostring)
  around.guarded = 0
  return ok, result
end

-- Returns the module's table, or nil and why. A second try has stand-ins for what the module wanted from the node.
local function load(module)
  local before = around.loaded()
  local ok, result = try(module)
  if not ok and #around.asked > 0 then
    around.unload(before)
    around.lent = true
    ok, result = try(module)
    around.lent = false
  end
  if not ok then return nil, (result:gsub("^error loading module '[^\n]*\n%s*", ""):match("[^\n]*")) end
  if type(result) ~= "table" then return nil, module .. ".lua returns no table" end
  return result
end

local function outcome(module, describe)
  local loaded, why = load(module)
  return object(loaded and { Ok = object(describe(loaded)) } or { Err = quoted(why) })
end

-- Handler -------------------------------------------------------------------------------------------------------------

local function describe_handler(handler)
  -- Another instance has its own copy of the plugin's modules, but shares all others.
  local others = around.loaded()
  for name in pairs(others) do
    if tostring(name):gsub("/", "."):sub(1, #prefix) == prefix then others[name] = nil end
  end
  local priority = handler.PRIORITY
  around.unload(others)
  return {
    priority = json(type(priority) == "number" and math.abs(priority) < math.huge and priority or nil),
    is_shared = json(is_simulated(handler) or rawequal(load("handler"), handler)),
  }
end

-- Schema --------------------------------------------------------------------------------------------------------------

local fields, simulated = {}, {}
local add_fields

local function add_field(path, field, depth)
  if type(field) ~= "table" or depth > MOST_DEPTH then return end
  if is_simulated(field) then
    fields[path], simulated[#simulated + 1] = "{}", path
    return
  end

  local attributes = { required = "false" }
  for name, value in pairs(field) do
    if not SKIPPED[name] then attributes[name] = json(value) end
    if is_simulated(value) and name ~= "fields" then simulated[#simulated + 1] = path .. "." .. tostring(name) end
  end
  fields[path] = object(attributes)

  add_fields(path .. ".", field.fields or type(field.schema) == "table" and field.schema.fields, depth + 1)
  add_field(path .. "[]", field.elements, depth + 1)
  add_field(path .. "{}", field.keys, depth + 1)
  add_field(path .. ".*", field.values, depth + 1)
end

-- Fields are a list of { NAME = definition }; before Kong 1.0 they were a map.
function add_fields(above, list, depth)
  if is_simulated(list) then simulated[#simulated + 1] = above .. "*" end
  if type(list) ~= "table" then return end
  for key, entry in pairs(list) do
    if type(key) == "string" then
      add_field(above .. key, entry, depth)
    elseif type(entry) == "table" then
      for name, field in pairs(entry) do add_field(above .. tostring(name), field, depth) end
    end
  end
end

local function describe_schema(schema)
  add_fields(schema.name == nil and "config." or "", schema.fields, 0)
  table.sort(simulated)
  local name = schema.name ~= nil and tostring(schema.name) or nil
  return { name = json(name), fields = object(fields), simulated = json(simulated) }
end

local inspection = { handler = outcome("handler", describe_handler) }
inspection.schema = outcome("schema", describe_schema)
local foreign = {}
for index, module in ipairs(around.foreign) do foreign[index] = module.name end
inspection.foreign = json(foreign)
host.inspected(object(inspection))
