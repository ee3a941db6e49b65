-- Completes records by their schema: defaults, automatic values, shorthand fields, sets without duplicates. Kong does
-- this before it validates a value, and again when it reads a stored one.
local host = require "kong.standin.host"

local null, array_mt = host.null, host.array_mt
local is_list = require("kong.standin.validators").is_list
local M = {}

local function copy(value)
  if type(value) ~= "table" then return value end
  local out = {}
  for key, item in pairs(value) do out[key] = copy(item) end
  return setmetatable(out, getmetatable(value))
end
M.copy = copy

local function equal(a, b)
  if type(a) ~= "table" or type(b) ~= "table" then return a == b end
  for key, item in pairs(a) do if not equal(item, b[key]) then return false end end
  for key in pairs(b) do if a[key] == nil then return false end end
  return true
end

-- Like Kong, this fails for null.
local function at(value, path)
  for _, key in ipairs(path) do
    if value[key] == nil then return nil end
    value = value[key]
  end
  return value
end

-- Shorthand fields -----------------------------------------------------------------------------------------------------

-- The fields that replace a deprecated shorthand field, as paths.
local function replacements(field)
  return field.deprecation and field.deprecation.replaced_with or {}
end

-- A deprecated field and its replacement may both be set, but only to the same value.
local function contradiction(record, name, field, given)
  if given == null then return nil end
  for _, replacement in ipairs(replacements(field)) do
    local mapped = replacement.reverse_mapping_function
    local new = mapped and mapped(record) or not mapped and at(record, replacement.path) or nil
    if new and new ~= null and not equal(new, given) then
      return string.format("both deprecated and new field are used but their values mismatch: %s = %s vs %s = %s",
        name, tostring(given), table.concat(replacement.path, "."), tostring(new))
    end
  end
end

-- `added` laid over `base`; a null does not hide a value of `base` if `careful`.
local function overlay(base, added, careful)
  local out = {}
  for key, item in pairs(base) do out[key] = item end
  for key, item in pairs(added) do
    if not careful or out[key] == nil or item ~= null then out[key] = item end
  end
  return out
end

local function expand(record, name, field, given)
  record[name] = nil
  for target, made in pairs(field.func(given) or {}) do
    local present = record[target] ~= null and record[target] or nil
    if type(made) == "table" then
      record[target] = field.deprecation and overlay(made, present or {}, true) or overlay(present or {}, made)
    elseif not field.deprecation or present == nil then
      record[target] = made
    end
  end
end

-- Replaces the shorthand fields of a record. Returns the errors by field, or nil.
local function expand_all(schema, record)
  local errors = {}
  for _, entry in ipairs(schema.shorthand_fields or {}) do
    local name, field = next(entry)
    local given = record[name]
    if given ~= nil then
      errors[name] = require("kong.standin.validation").field(field, given) or contradiction(record, name, field, given)
      if errors[name] == nil then expand(record, name, field, given) end
    end
  end
  return next(errors) ~= nil and errors or nil
end

-- Shows the deprecated fields of a record that was read, with the values of their replacements.
local function show_deprecated(schema, record)
  local shown = {}
  for _, entry in ipairs(schema.shorthand_fields or {}) do
    local name, field = next(entry)
    local first = replacements(field)[1]
    if first then
      local mapped = first.reverse_mapping_function
      if mapped then record[name] = mapped(record) else record[name] = at(record, first.path) end
      shown[name] = true
    end
  end
  return shown
end

-- Completion -----------------------------------------------------------------------------------------------------------

-- Kong makes records required, unless their definition says otherwise, so that it always shows all of their fields.
function M.require_records(fields)
  for _, entry in ipairs(fields) do
    local _, field = next(entry)
    if field.type == "record" then
      if field.required == nil then field.required = true end
      M.require_records(field.fields or {})
    end
  end
end

-- The value of an absent field; nil if it is required and has no default.
local function absent(field)
  if field.default ~= nil then
    local made = copy(field.default)
    local listed = (field.type == "array" or field.type == "set") and type(made) == "table"
    return listed and setmetatable(made, array_mt) or made
  end
  if field.nilable then return nil end
  if field.required ~= true then return null end
  if field.type == "record" and not field.abstract then return M.complete(field, {}, "insert") end
  return nil
end

-- Fields that Kong fills in itself.
local function automatic(name, field, value, context)
  local new = context ~= "update"
  if field.uuid then
    return value == nil and new and host.uuid() or value
  elseif field.type == "string" then
    return value == nil and new and (host.uuid():gsub("-", "")) or value
  elseif name == "created_at" and new and (value == nil or value == null) or name == "updated_at" then
    return field.type == "integer" and math.floor(host.now()) or host.now()
  end
  return value
end

local function without_duplicates(list)
  local out, seen = {}, {}
  for _, item in ipairs(list) do
    if not seen[item] then out[#out + 1], seen[item] = item, true end
  end
  return out
end

local function complete_field(field, value, context, bare)
  if context == "select" and value == null and field.required == true then return absent(field) end
  if field.abstract then return value end
  if field.type == "record" then
    local is_missing = value == nil and context ~= "update" and field.required == true
    if is_missing or value == false then value = absent(field) end
    if type(value) == "table" then return M.complete(field, value, context, bare) end
  elseif type(value) == "table" then
    if field.type == "set" and is_list(value) then value = without_duplicates(value) end
    if (field.type == "set" or field.type == "array") and is_list(value) then setmetatable(value, array_mt) end
    local inner = field.type == "map" and field.values or field.elements
    if inner then
      for key, item in pairs(value) do value[key] = complete_field(inner, item, context, bare) end
    end
  end
  if value == nil and context ~= "update" then return absent(field) end
  return value
end

-- Drops from a record that was read what its schema does not know, and shows "" as null.
local function tidy(schema, record, deprecated)
  local known = {}
  for _, entry in ipairs(schema.fields) do
    local name, field = next(entry)
    known[name] = true
    if field.type == "string" and (field.len_min or 1) > 0 and record[name] == "" then record[name] = null end
  end
  for name in pairs(record) do
    if not known[name] and not deprecated[name] then record[name] = nil end
  end
end

-- Completes `given`. `context` is "insert", "upsert" or "update" before a write and "select" after a read; `bare` leaves
-- deprecated fields out of what was read. Returns the record, or nil and the errors by field.
function M.complete(schema, given, context, bare)
  -- An empty list is an empty record, too.
  local record, reading, deprecated = setmetatable(copy(given), nil), context == "select", {}
  local errors = expand_all(schema, record)
  if errors then return nil, errors end
  if reading and not bare then deprecated = show_deprecated(schema, record) end
  for _, entry in ipairs(schema.fields) do
    local name, field = next(entry)
    local value = record[name]
    if field.auto and not reading then value = automatic(name, field, value, context) end
    local err
    value, err = complete_field(field, value, context, bare)
    if err then return nil, err end
    record[name] = value
  end
  if reading then tidy(schema, record, deprecated) end
  return record
end

-- Sets the absent optional fields of `record` to null, as Kong does when it reads from LMDB. They then get no default.
function M.unset_optional(schema, record)
  for _, entry in ipairs(schema.fields or {}) do
    local name, field = next(entry)
    local value, inner = record[name], field.values or field.elements
    if value == nil and field.required ~= true and not field.nilable and not field.abstract then
      record[name] = null
    elseif type(value) == "table" and field.type == "record" then
      M.unset_optional(field, value)
    elseif type(value) == "table" and inner and inner.type == "record" then
      for _, element in pairs(value) do M.unset_optional(inner, element) end
    end
  end
  return record
end

-- `top` laid over `bottom`: records are merged, everything else is replaced.
function M.merge(schema, top, bottom)
  local out = overlay(bottom ~= null and bottom or {}, top)
  for _, entry in ipairs(schema.fields) do
    local name, field = next(entry)
    if field.type == "record" and not field.abstract and type(top[name]) == "table" then
      out[name] = M.merge(field, top[name], type(bottom) == "table" and bottom[name] or {})
    end
  end
  return out
end

return M
