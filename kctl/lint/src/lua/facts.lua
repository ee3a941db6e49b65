-- Collects the `LoadFacts` with which typos.rs looks for misspelt names. judge.lua adds to them while it loads the plugin.
local doubt = ...

-- Limit for nested definitions; it also ends cycles.
local MAX_DEPTH = 12

local M = { valid_files = {}, globals = {}, fields = {} }

local function is_known(value)
  return type(value) == "table" and not doubt.is_standin(value)
end

-- The definitions in a record by their names, or nil if a library that the linter lacks supplies some.
local function list_fields(record)
  local fields = {}
  for _, list in pairs({ record.fields, record.shorthand_fields, record.shorthands }) do
    if not is_known(list) then
      return nil
    end
    for _, entry in ipairs(list) do
      if not is_known(entry) then
        return nil
      end
      for name, field in pairs(entry) do
        fields[tostring(name)] = field
      end
    end
  end
  return fields
end

local function add_field(path, field, depth)
  local fields = depth <= MAX_DEPTH and is_known(field) and list_fields(field)
  if not fields then
    return
  end
  M.fields[path] = {}
  for name, inner in pairs(fields) do
    M.fields[path][name] = true
    add_field(path .. "." .. name, inner, depth + 1)
  end
  add_field(path .. ".*", field.elements or field.values, depth + 1)
end

function M.add_schema(schema)
  add_field("config", (list_fields(schema) or {}).config, 0)
end

-- Adds the globals that exist now, including those whose names the plugin has computed.
function M.add_globals()
  for name in next, _G do
    M.globals[tostring(name)] = true
  end
end

return M
