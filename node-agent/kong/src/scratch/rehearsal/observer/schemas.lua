-- Reads the defaults of a plugin's schema, and runs its transformations.
local schemas = {}

-- A schema may contain itself.
local MAX_DEPTH = 6

-- Only what JSON can express.
local function copy_plain(value, depth)
  if type(value) == "table" and depth < MAX_DEPTH then
    local copy = {}
    for key, inner in pairs(value) do
      copy[(value[1] ~= nil) and #copy + 1 or tostring(key)] = copy_plain(inner, depth + 1)
    end
    return copy
  end
  local is_finite = type(value) == "number" and math.abs(value) < math.huge
  return (is_finite or type(value) == "string") and value or nil
end

-- A record lists its fields as `{ { NAME = ATTRIBUTES }, … }`.
local function collect_defaults(record, depth)
  local defaults = {}
  for _, field in ipairs(type(record.fields) == "table" and depth < MAX_DEPTH and record.fields or {}) do
    local name, attributes = next(field)
    -- Reports quote defaults, as they quote constants of the code.
    if type(attributes) == "table" and not attributes.encrypted and not attributes.auto
        and attributes.classification ~= "confidential" then
      defaults[name] = copy_plain(attributes.default, 0) or (attributes.fields and collect_defaults(attributes, depth + 1))
    end
  end
  return defaults
end

local function find_schema(plugin)
  local schema = package.loaded["kong.plugins." .. plugin .. ".schema"]
  return type(schema) == "table" and schema or {}
end

-- A declarative file leaves them out, and a release may change them.
function schemas.list_defaults(plugin)
  return collect_defaults(find_schema(plugin), 0).config
end

local is_transformed = setmetatable({}, { __mode = "k" })

-- Kong has loaded the values as it stores them, such as hashed. The new values of a change are not
-- yet, and the tags of their row name them. This treats them as a PATCH would.
function schemas.transform_new_values(plugin, config)
  if not find_schema(plugin).transformations or is_transformed[config] then
    return
  end
  is_transformed[config] = true
  local row = config.__plugin_id and kong.db.plugins:select({ id = config.__plugin_id })
  local sent = {}
  for _, field in ipairs(row and row.tags or {}) do
    sent[field] = config[field]
  end
  local schema = kong.db.plugins.schema
  local has_run, stored = pcall(schema.transform, schema, { name = plugin, config = config }, { config = sent }, "update")
  for field, value in pairs(next(sent) and has_run and stored and stored.config or {}) do
    if value == ngx.null then
      value = nil
    end
    config[field] = value
  end
end

return schemas
