-- Checks whether Kong accepts a schema: its rules for definitions of configurations and entities, by version.
-- Versions of Kong are numbers: 309 is 3.9, and 15 is 0.15.
--
-- This is the linter's copy of Kong's metaschema. judge.lua calls `M.plugin`, `M.entity` and `M.legacy`; each returns a
-- list of errors.
-- A stand-in is a table that replaces a library which the linter lacks, and accepts every use (doubt.lua).
local host, doubt, validators = ...
local null, kong_version = host.null, host.kong.number
local M = {}

-- Whether the Kong to check for is in this range. In a table, `since(305) or nil` leaves the key out before 3.5.
local function since(version, until_version)
  return kong_version >= version and kong_version <= (until_version or 9999)
end

local TYPES = {
  string = true,
  number = true,
  boolean = true,
  integer = true,
  array = true,
  set = true,
  map = true,
  record = true,
  foreign = true,
  ["function"] = true,
  json = since(305) or nil,
}

-- The type of each attribute of a field. "any" is not checked.
local ATTRIBUTES = {
  type = "string",
  required = "boolean",
  reference = "string",
  default = "default",
  auto = "boolean",
  unique = "boolean",
  unique_across_ws = since(201) and "boolean" or nil,
  on_delete = "on_delete",
  abstract = "boolean",
  generate_admin_api = "boolean",
  immutable = since(102) and "boolean" or nil,
  err = "string",
  encrypted = since(103) and "boolean" or nil,
  referenceable = since(208) and "boolean" or nil,
  json_schema = since(305) and "table" or nil,
  transient = since(308) and "boolean" or nil,
  deprecation = since(307) and "table" or nil,
  description = since(304) and "description" or nil,
  examples = since(306) and "array" or nil,
  legacy = since(15, 208) and "boolean" or nil,
  between = "between",
  eq = "any",
  ne = "any",
  gt = "number",
  len_eq = "integer",
  len_min = "integer",
  len_max = "integer",
  match = "string",
  not_match = "string",
  match_all = "patterns",
  match_none = "patterns",
  match_any = "table",
  starts_with = "string",
  one_of = "array",
  not_one_of = since(102) and "array" or nil,
  contains = "any",
  is_regex = "boolean",
  timestamp = "boolean",
  uuid = "boolean",
  custom_validator = "function",
  mutually_exclusive_subsets = since(103) and "array" or nil,
  elements = "field",
  keys = "field",
  values = "field",
  fields = "fields",
  entity_checks = "checks",
  shorthands = since(101, 299) and "array" or nil,
  shorthand_fields = since(202) and "shorthands" or nil,
}

local function set(...)
  local out = {}
  for _, name in ipairs({ ... }) do
    out[name] = true
  end
  return out
end

-- Attributes that only some types can have.
local TYPES_BY_ATTRIBUTE = {
  between = set("integer", "number"),
  len_eq = set("array", "set", "string", "map"),
  match = set("string"),
  one_of = set("string", "number", "integer"),
  contains = set("array", "set"),
  is_regex = set("string"),
  timestamp = set("number", "integer"),
  uuid = set("string"),
  legacy = set("string"),
  unique = set("string", "number", "integer", "foreign"),
  unique_across_ws = set("string", "number", "integer", "foreign"),
  abstract = set("string", "number", "integer", "record", "array", "set", "map"),
  json_schema = set("json"),
  transient = set("string", "number", "integer", "array", "set", "boolean"),
}
-- Attributes that a type must have.
local REQUIRED_ATTRIBUTES = {
  array = { "elements" },
  set = { "elements" },
  map = { "keys", "values" },
  record = { "fields" },
  json = { "json_schema" },
}

-- The kinds of entity checks. One that this Kong lacks becomes another "distinct", because a nil would end the list.
local CHECKS = set(
  "at_least_one_of",
  "conditional_at_least_one_of",
  "only_one_of",
  "distinct",
  "conditional",
  "custom_entity_check",
  since(102) and "mutually_required" or "distinct",
  since(102) and "mutually_exclusive_sets" or "distinct",
  since(206) and "mutually_exclusive" or "distinct"
)

-- Limit for nested definitions; it also ends cycles.
local MAX_DEPTH = 24

local function is_array(value)
  if type(value) ~= "table" then
    return false
  end
  local count, highest = 0, 0
  for key in pairs(value) do
    if type(key) ~= "number" or key < 0 or math.floor(key) ~= key then
      return false
    end
    count, highest = count + 1, math.max(highest, key)
  end
  return count == highest
end

local function with_article(kind)
  return (kind:find("^[aeiou]") and "an " or "a ") .. kind
end

-- Each entry of `errors` is "path: what is wrong".
local function add_error(errors, path, what)
  errors[#errors + 1] = path .. ": " .. what
end

-- Whether a value comes from a simulated module. Such values cannot be checked.
local function is_standin(value)
  return type(value) == "table" and doubt.is_standin(value)
end

local check_field, check_fields, check_entity_checks

local function has_scalar_type(kind, value)
  if kind == "integer" then
    return type(value) == "number" and math.floor(value) == value
  end
  return type(value) == kind
end

-- Checks one attribute of `field`. `kind` is its entry in ATTRIBUTES.
local function check_attribute(errors, path, name, kind, value, field, depth)
  local inner_path = path .. "." .. name
  if kind == "any" or is_standin(value) then
    return
  elseif kind == "default" then
    local problem = M.value_error(field, value, 0)
    if problem then
      add_error(errors, inner_path, problem)
    end
  elseif kind == "string" then
    if type(value) ~= "string" then
      add_error(errors, inner_path, "expected a string")
    elseif value == "" then
      add_error(errors, inner_path, "length must be at least 1")
    end
  elseif kind == "description" then
    if type(value) ~= "string" then
      add_error(errors, inner_path, "expected a string")
    elseif #value < 10 or #value > 500 then
      add_error(errors, inner_path, "length must be between 10 and 500")
    end
  elseif kind == "on_delete" then
    if value ~= "restrict" and value ~= "cascade" and value ~= "null" then
      add_error(errors, inner_path, "expected one of: restrict, cascade, null")
    end
  elseif kind == "between" then
    if not is_array(value) then
      add_error(errors, inner_path, "expected an array")
    elseif #value ~= 2 then
      add_error(errors, inner_path, "length must be 2")
    elseif type(value[1]) ~= "number" or type(value[2]) ~= "number" then
      add_error(errors, inner_path, "expected a number")
    end
  elseif kind == "array" then
    if not is_array(value) then
      add_error(errors, inner_path, "expected an array")
    end
  elseif kind == "table" then
    if type(value) ~= "table" then
      add_error(errors, inner_path, "expected a record")
    end
  elseif kind == "patterns" then
    if not is_array(value) then
      add_error(errors, inner_path, "expected an array")
      return
    end
    for index, entry in ipairs(value) do
      if type(entry) ~= "table" then
        add_error(errors, inner_path .. "[" .. index .. "]", "expected a record")
      elseif type(entry.pattern) ~= "string" then
        add_error(errors, inner_path .. "[" .. index .. "].pattern", "required field missing")
      end
    end
  elseif kind == "field" then
    check_field(errors, inner_path, value, depth + 1)
  elseif kind == "fields" then
    check_fields(errors, inner_path, value, depth + 1)
  elseif kind == "checks" then
    check_entity_checks(errors, inner_path, value)
  elseif kind == "shorthands" then
    if not is_array(value) then
      add_error(errors, inner_path, "expected an array")
      return
    end
    for index, entry in ipairs(value) do
      local key, inner = nil, nil
      if type(entry) == "table" then
        key, inner = next(entry)
      end
      if type(key) ~= "string" or next(entry, key) ~= nil then
        add_error(errors, inner_path .. "[" .. index .. "]", "length must be 1")
      elseif type(inner) ~= "table" or type(inner.func) ~= "function" then
        add_error(errors, inner_path .. "." .. key .. ".func", "required field missing")
      end
    end
  elseif not has_scalar_type(kind, value) then
    add_error(errors, inner_path, "expected " .. with_article(kind))
  end
end

-- Checks the definition of one field, such as `{ type = "string", required = true }`.
function check_field(errors, path, field, depth)
  if depth > MAX_DEPTH or is_standin(field) then
    return
  end
  if type(field) ~= "table" then
    return add_error(errors, path, "expected a record")
  end
  local names = {}
  for name in pairs(field) do
    names[#names + 1] = name
  end
  table.sort(names, function(x, y)
    return tostring(x) < tostring(y)
  end)
  local kind = field.type
  if kind == nil then
    add_error(errors, path, "missing type declaration")
  elseif not TYPES[kind] and not is_standin(kind) then
    add_error(
      errors,
      path .. ".type",
      "expected one of the types Kong has, not " .. string.format("%q", tostring(kind))
    )
  end
  for _, name in ipairs(names) do
    local expected, value = ATTRIBUTES[name], field[name]
    if not expected then
      add_error(errors, path, "unknown field '" .. tostring(name) .. "'")
    elseif value ~= null or expected == "any" or expected == "default" then
      if TYPES_BY_ATTRIBUTE[name] and TYPES[kind] and not TYPES_BY_ATTRIBUTE[name][kind] then
        add_error(errors, path, string.format("field of type '%s' cannot have attribute '%s'", tostring(kind), name))
      end
      if name ~= "default" then
        check_attribute(errors, path, name, expected, value, field, depth)
      end
    end
  end
  for _, name in ipairs(REQUIRED_ATTRIBUTES[kind] or {}) do
    if field[name] == nil and not (kind == "record" and field.abstract) then
      add_error(errors, path, string.format("field of type '%s' must declare '%s'", kind, name))
    end
  end
  if field.unique_across_ws and not field.unique then
    add_error(errors, path .. ".unique", "required field missing")
  end
  -- A default can only be checked against a valid definition.
  if #errors == 0 and field.default ~= nil then
    check_attribute(errors, path, "default", "default", field.default, field, depth)
  end
end

-- Checks a list of fields: `{ { a = DEFINITION }, { b = DEFINITION } }`.
function check_fields(errors, path, fields, depth)
  if is_standin(fields) then
    return
  end
  if type(fields) ~= "table" then
    return add_error(errors, path, "expected an array")
  end
  if not is_array(fields) then
    return add_error(errors, path, "expected an array of tables with one field each")
  end
  for index, entry in ipairs(fields) do
    local inner_path = path .. "[" .. index .. "]"
    if type(entry) ~= "table" then
      add_error(errors, inner_path, "expected a map")
    else
      local name, field = next(entry)
      if is_standin(entry) then
        name = nil
      elseif name == nil then
        add_error(errors, inner_path, "field entry table is empty")
      elseif type(name) ~= "string" then
        add_error(errors, inner_path, "each key in fields must be a string")
      elseif next(entry, name) ~= nil then
        add_error(errors, inner_path, "each field stands in a table of its own (length must be 1)")
      elseif type(field) ~= "table" then
        add_error(errors, path .. "." .. name, "'" .. name .. "' must be a table")
      else
        check_field(errors, path .. "." .. name, field, depth)
      end
    end
  end
end

-- Entity checks are rules across fields: `{ { at_least_one_of = { "a", "b" } } }`.
function check_entity_checks(errors, path, checks)
  if is_standin(checks) then
    return
  end
  if not is_array(checks) then
    return add_error(errors, path, "expected an array")
  end
  for index, entry in ipairs(checks) do
    local inner_path, count = path .. "[" .. index .. "]", 0
    if type(entry) ~= "table" then
      add_error(errors, inner_path, "expected a record")
    elseif not is_standin(entry) then
      for name, argument in pairs(entry) do
        if not CHECKS[name] then
          add_error(errors, inner_path, "unknown field '" .. tostring(name) .. "'")
        elseif is_standin(argument) or type(argument) ~= "table" or next(argument) then
          count = count + 1
        end
      end
      if count ~= 1 then
        add_error(errors, inner_path, "exactly one kind of check must be set")
      end
    end
  end
end

-- The error of a value for a field, or nil. Only defaults are checked here.
function M.value_error(field, value, depth)
  -- If the value or any part of the definition is a stand-in, the linter cannot tell.
  if is_standin(value) or is_standin(field) then
    return nil
  end
  for _, attribute in pairs(type(field) == "table" and field or {}) do
    if is_standin(attribute) then
      return nil
    end
    for _, item in ipairs(type(attribute) == "table" and attribute or {}) do
      if is_standin(item) then
        return nil
      end
    end
  end
  if depth > MAX_DEPTH or value == null or type(field) ~= "table" then
    if value == null and type(field) == "table" and field.required then
      return "required field missing"
    end
    return nil
  end
  if field.eq == null and kong_version >= 100 and field.eq ~= nil then
    return "value must be null"
  end
  if field.abstract or field.type == "foreign" or field.type == "json" then
    return nil
  end
  if field.referenceable and type(value) == "string" and value:match("^{vault://") then
    return nil
  end
  local problem = validators.type_error(field, value, null)
  if problem then
    return problem
  end
  if field.type == "array" or field.type == "set" then
    for index, item in ipairs(value) do
      problem = M.value_error(field.elements, item, depth + 1)
      if problem then
        return "[" .. index .. "] " .. problem
      end
    end
  elseif field.type == "map" then
    for key, item in pairs(value) do
      problem = M.value_error(field.keys, key, depth + 1) or M.value_error(field.values, item, depth + 1)
      if problem then
        return tostring(key) .. ": " .. problem
      end
    end
  elseif field.type == "record" then
    local known = {}
    for _, entry in ipairs(field.fields or {}) do
      local name, inner = next(entry)
      known[name] = true
      local item = value[name]
      if item == nil and inner.default == nil and inner.required and inner.type ~= "record" and not inner.auto then
        return name .. ": required field missing"
      end
      if item ~= nil then
        problem = M.value_error(inner, item, depth + 1)
        if problem then
          return name .. ": " .. problem
        end
      end
    end
    for _, entry in ipairs(field.shorthand_fields or {}) do
      known[next(entry)] = true
    end
    for name in pairs(value) do
      if not known[name] then
        return tostring(name) .. ": unknown field"
      end
    end
  end
  -- This runs the plugin's own validators. One that throws is not reported.
  local ok, complaint = host.guarded(validators.value, field, value)
  if ok then
    return complaint
  end
  return nil
end

-- The keys that any schema may have, and those that only an entity's may have.
local SCHEMA_KEYS = {
  name = true,
  fields = true,
  entity_checks = true,
  check = true,
  shorthands = since(101, 299) or nil,
  shorthand_fields = since(202) or nil,
  transformations = since(104) or nil,
}
local ENTITY_KEYS = {
  primary_key = true,
  workspaceable = true,
  endpoint_key = true,
  cache_key = true,
  ttl = true,
  db_export = true,
  subschema_key = true,
  subschema_error = true,
  generate_admin_api = true,
  admin_api_name = true,
  table_name = true,
  admin_api_nested_name = true,
  dao = true,
  legacy = since(15, 208) or nil,
}

-- Checks what all schemas have. `entity` is true for a schema of daos.lua.
local function check_top_level(errors, schema, entity)
  local names = {}
  for name in pairs(schema) do
    names[#names + 1] = name
  end
  table.sort(names, function(x, y)
    return tostring(x) < tostring(y)
  end)
  for _, name in ipairs(names) do
    if not (SCHEMA_KEYS[name] or entity and ENTITY_KEYS[name]) then
      add_error(errors, tostring(name), "unknown field")
    end
  end
  if schema.name == nil then
    add_error(errors, "name", "required field missing")
  elseif type(schema.name) ~= "string" and not is_standin(schema.name) then
    add_error(errors, "name", "expected a string")
  elseif schema.name == "" then
    add_error(errors, "name", "length must be at least 1")
  end
  if schema.fields == nil then
    add_error(errors, "fields", "'fields' must be a table")
  else
    check_fields(errors, "fields", schema.fields, 0)
  end
  if schema.entity_checks ~= nil then
    check_entity_checks(errors, "entity_checks", schema.entity_checks)
  end
  if schema.check ~= nil and type(schema.check) ~= "function" then
    add_error(errors, "check", "expected a function")
  end
end

-- The fields of Kong's plugin entity. A plugin's schema can only restrict them.
local PLUGIN_ENTITY_FIELDS = {
  id = "string",
  name = "string",
  created_at = "integer",
  route = "foreign",
  service = "foreign",
  consumer = "foreign",
  config = "record",
  enabled = "boolean",
  protocols = since(101) and "set" or nil,
  tags = since(101) and "set" or nil,
  run_on = since(15, 108) and "string" or nil,
  api = since(15, 99) and "foreign" or nil,
  updated_at = since(302) and "integer" or nil,
  instance_name = since(302) and "string" or nil,
}

-- The fields that a plugin's entity checks can name without declaring them.
M.inherited = {}
for name in pairs(PLUGIN_ENTITY_FIELDS) do
  M.inherited[name] = name ~= "config"
end

-- The errors that Kong would report for a plugin's configuration schema.
function M.plugin(schema)
  local errors = {}
  check_top_level(errors, schema, false)
  if #errors > 0 then
    return errors
  end
  for _, entry in ipairs(schema.fields) do
    local name, field = next(entry)
    local expected = PLUGIN_ENTITY_FIELDS[name]
    if name == nil or is_standin(field) then
      expected = nil
    elseif not expected then
      add_error(errors, "fields." .. name, "cannot create a new field (a plugin's own fields stand inside config)")
    elseif field.type ~= expected and not (expected == "record" and field.type == "json") then
      add_error(errors, "fields." .. name, "cannot change type in a specialized field")
    end
  end
  return errors
end

-- The errors that Kong would report for the schema of an entity. `known` has the names of all entities.
function M.entity(schema, known)
  local errors = {}
  if type(schema) ~= "table" then
    return { "expected a record" }
  end
  check_top_level(errors, schema, true)
  if not is_array(schema.primary_key) then
    add_error(errors, "primary_key", schema.primary_key == nil and "required field missing" or "expected an array")
  end
  if #errors > 0 then
    return errors
  end
  local fields = {}
  for _, entry in ipairs(schema.fields) do
    local name, field = next(entry)
    fields[name] = field
    if
      field.type == "foreign"
      and field.reference
      and not known[field.reference]
      and field.reference ~= schema.name
    then
      doubt.guess("the entities of other plugins")
      add_error(errors, "fields." .. name, "schema refers to an invalid foreign entity: " .. tostring(field.reference))
    elseif field.type == "function" then
      add_error(errors, "fields." .. name, "entities cannot have function types")
    elseif field.type == "map" and field.keys and field.keys.type ~= "string" then
      add_error(errors, "fields." .. name, "entities map keys must be strings")
    end
  end
  if schema.endpoint_key and not fields[schema.endpoint_key] then
    add_error(errors, "endpoint_key", "value must be a field name")
  end
  for _, name in ipairs(type(schema.cache_key) == "table" and schema.cache_key or {}) do
    if not fields[name] then
      add_error(errors, "cache_key", "values must be field names")
    end
  end
  if type(schema.cache_key) == "table" and #schema.cache_key == 1 then
    local only = fields[schema.cache_key[1]]
    if only and not only.unique then
      add_error(errors, "cache_key", "a field used as a single cache key must be unique")
    end
  end
  if schema.ttl and fields.ttl then
    add_error(errors, "ttl", "ttl is a reserved field name when ttl is enabled")
  end
  return errors
end

local LEGACY_TYPES = set("url", "table", "array", "timestamp", "string", "number", "boolean")
local LEGACY_ATTRIBUTES =
  set("type", "schema", "immutable", "enum", "default", "required", "unique", "func", "new_type")

-- The errors that Kong 1 and 2 report for a schema in the format from before 1.0.
function M.legacy(schema, path, errors)
  errors, path = errors or {}, path or "fields"
  if type(schema.fields) ~= "table" then
    add_error(errors, path, "'fields' must be a table")
    return errors
  end
  for name, field in pairs(schema.fields) do
    local inner_path = path .. "." .. tostring(name)
    if type(field) ~= "table" then
      add_error(errors, inner_path, "expected a table")
    elseif field.new_type == nil then
      for attribute, value in pairs(field) do
        if not LEGACY_ATTRIBUTES[attribute] then
          add_error(errors, inner_path, "unknown legacy field attribute: " .. tostring(attribute))
        elseif attribute == "type" and not LEGACY_TYPES[value] then
          add_error(errors, inner_path, "unknown legacy field type: " .. tostring(value))
        elseif attribute == "schema" and type(value) == "table" then
          M.legacy(value, inner_path .. ".schema", errors)
        end
      end
    end
  end
  return errors
end

M.is_array = is_array
return M
