-- Reads the defaults of a plugin's schema. A declarative file leaves them out, and a release may
-- change them.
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

function schemas.list_defaults(plugin)
  local schema = package.loaded["kong.plugins." .. plugin .. ".schema"]
  return type(schema) == "table" and collect_defaults(schema, 0).config or nil
end

return schemas
