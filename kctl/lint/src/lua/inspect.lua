-- Loads a plugin's handler and schema, and gives host.inspected the JSON of an `Inspection` (inspect.rs).
-- `kctl plugin diff`, `--as` and `--priority` use it. `env` comes from boot.lua, and `meta` from meta.lua.
-- A value is "simulated" if it comes from a library that the linter lacks, so its contents are unknown.
local host, env, meta = ...
local prefix = "kong.plugins." .. host.plugin .. "."

local describing = host.prelude("own:describing")(host, env, meta)
local json_string, json_object, to_json = describing.json_string, describing.json_object, describing.to_json
local load, MAX_DEPTH = describing.load, describing.MAX_DEPTH

-- Attributes that hold other fields, or that do not affect a configuration.
local SKIPPED = {
  fields = true,
  elements = true,
  keys = true,
  values = true,
  schema = true,
  description = true,
  examples = true,
  entity_checks = true,
  shorthand_fields = true,
  shorthands = true,
}

local is_simulated = env.doubt.is_standin

local function load_and_describe(module, describe)
  local loaded, why = load(module)
  return json_object(loaded and { Ok = json_object(describe(loaded)) } or { Err = json_string(why) })
end

-- Handler -------------------------------------------------------------------------------------------------------------

local function describe_handler(handler)
  -- Another instance has its own copy of the plugin's modules, but shares all others.
  -- So unload the plugin's modules and load the handler again: if that gives the same table, it is shared.
  local others = env.loaded()
  for name in pairs(others) do
    if tostring(name):gsub("/", "."):sub(1, #prefix) == prefix then
      others[name] = nil
    end
  end
  local priority = handler.PRIORITY
  env.unload(others)
  return {
    priority = to_json(type(priority) == "number" and math.abs(priority) < math.huge and priority or nil),
    is_shared = to_json(is_simulated(handler) or rawequal(load("handler"), handler)),
  }
end

-- Schema --------------------------------------------------------------------------------------------------------------

local fields, simulated = {}, {}
local add_fields

local function add_field(path, field, depth)
  if type(field) ~= "table" or depth > MAX_DEPTH then
    return
  end
  if is_simulated(field) then
    fields[path], simulated[#simulated + 1] = "{}", path
    return
  end

  local attributes = { required = "false" }
  for name, value in pairs(field) do
    if not SKIPPED[name] then
      attributes[name] = to_json(value)
    end
    if is_simulated(value) and name ~= "fields" then
      simulated[#simulated + 1] = path .. "." .. tostring(name)
    end
  end
  fields[path] = json_object(attributes)

  add_fields(path .. ".", field.fields or type(field.schema) == "table" and field.schema.fields, depth + 1)
  add_field(path .. "[]", field.elements, depth + 1)
  add_field(path .. "{}", field.keys, depth + 1)
  add_field(path .. ".*", field.values, depth + 1)
end

-- Fields are a list of { NAME = definition }; before Kong 1.0 they were a map.
function add_fields(parent_path, list, depth)
  if is_simulated(list) then
    simulated[#simulated + 1] = parent_path .. "*"
  end
  if type(list) ~= "table" then
    return
  end
  for key, entry in pairs(list) do
    if type(key) == "string" then
      add_field(parent_path .. key, entry, depth)
    elseif type(entry) == "table" then
      for name, field in pairs(entry) do
        add_field(parent_path .. tostring(name), field, depth)
      end
    end
  end
end

local function describe_schema(schema)
  -- A schema without a name has the old format, which lists only the fields of `config`.
  add_fields(schema.name == nil and "config." or "", schema.fields, 0)
  table.sort(simulated)
  local name = schema.name ~= nil and tostring(schema.name) or nil
  return { name = to_json(name), fields = json_object(fields), simulated = to_json(simulated) }
end

local inspection = { handler = load_and_describe("handler", describe_handler) }
inspection.schema = load_and_describe("schema", describe_schema)
local foreign = {}
for index, module in ipairs(env.foreign) do
  foreign[index] = module.name
end
inspection.foreign = to_json(foreign)
host.inspected(json_object(inspection))
