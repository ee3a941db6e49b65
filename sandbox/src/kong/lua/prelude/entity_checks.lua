-- Rules between the fields of a record, `entity_checks` in a schema, with Kong's messages.
local host = require "kong.standin.host"
local records = require "kong.standin.records"
local validation = require "kong.standin.validation"
local names = require("kong.standin.validators").names

local null = host.null
local M = {}

-- A field by its dotted path. Like Kong, this and `set` fail for values that are no tables.
local function get(record, path)
  for key in path:gmatch("[^%.]+") do
    if record == nil or record == null then return nil end
    record = record[key]
  end
  return record
end

local function set(record, path, value)
  local parents, last = path:match("^(.*)%.([^%.]+)$")
  for key in (parents or ""):gmatch("[^%.]+") do
    if record[key] == nil then record[key] = {} end
    record = record[key]
  end
  record[last or path] = value
end

local function definition(schema, path)
  local found = schema
  for key in path:gmatch("[^%.]+") do
    local fields = found and found.fields or {}
    found = nil
    for _, entry in ipairs(fields) do found = found or entry[key] end
  end
  return found
end

-- The definition of a field, restricted by the condition of a check.
local function restricted(schema, path, condition)
  local field = {}
  for key, value in pairs(definition(schema, path) or {}) do field[key] = value end
  for key, value in pairs(condition) do field[key] = value end
  return field
end

local function is_set(value)
  return not (value == nil or value == null or value == "" or type(value) == "table" and next(value) == nil)
end

local function count_set(record, paths)
  local count = 0
  for _, path in ipairs(paths) do if is_set(get(record, path)) then count = count + 1 end end
  return count
end
M.get, M.count_set = get, count_set

-- Every check returns nil or its error. `lenient` checks also run if fields are missing, `valid_only` checks only if
-- their fields have no errors.
local CHECKS = {}

CHECKS.at_least_one_of = { lenient = true, run = function(record, paths, _, _, updating)
  if count_set(record, paths) > 0 then return nil end
  return (updating and "when updating, " or "") .. "at least one of these fields must be non-empty: " .. names(paths)
end }

CHECKS.only_one_of = { run = function(record, paths)
  if count_set(record, paths) ~= 1 then return "exactly one of these fields must be non-empty: " .. names(paths) end
end }

CHECKS.mutually_exclusive = { lenient = true, valid_only = true, run = function(record, paths)
  if count_set(record, paths) > 1 then return "only one or none of these fields must be set: " .. names(paths) end
end }

function M.all_or_none(record, paths)
  local count = count_set(record, paths)
  if count > 0 and count < #paths then return "all or none of these fields must be set: " .. names(paths) end
end

CHECKS.mutually_required = { lenient = true, valid_only = true, run = M.all_or_none }

CHECKS.mutually_exclusive_sets = { lenient = true, valid_only = true, fields = { "set1", "set2" }, run = function(record, arg)
  local first, second = {}, {}
  for _, path in ipairs(arg.set1) do if is_set(get(record, path)) then first[#first + 1] = path end end
  for _, path in ipairs(arg.set2) do if is_set(get(record, path)) then second[#second + 1] = path end end
  if #first > 0 and #second > 0 then return "these sets are mutually exclusive: " .. names { first, second } end
end }

CHECKS.distinct = { run = function(record, paths)
  local seen = {}
  for _, path in ipairs(paths) do
    local value = get(record, path)
    if is_set(value) then
      if seen[value] then return "values of these fields must be distinct: " .. names(paths) end
      seen[value] = true
    end
  end
end }

CHECKS.conditional = { fields = { "if_field", "then_field" }, run = function(record, arg, schema, errors)
  if validation.field(restricted(schema, arg.if_field, arg.if_match), get(record, arg.if_field)) then return nil end
  local value = get(record, arg.then_field)
  if value == nil then value = null end
  local err = validation.field(restricted(schema, arg.then_field, arg.then_match), value)
  if not err then return nil end
  set(errors, arg.then_field, err)
  return arg.then_err and arg.then_err:format(arg.if_field)
    or "failed conditional validation given value of field '" .. arg.if_field .. "'"
end }

CHECKS.conditional_at_least_one_of = { lenient = true, fields = { "if_field", "then_at_least_one_of",
  "else_then_at_least_one_of" }, run = function(record, arg, schema, _, updating)
  local tested = get(record, arg.if_field)
  if tested == nil then return nil end
  local function holds(condition) return not validation.field(restricted(schema, arg.if_field, condition), tested) end
  local paths, words
  if holds(arg.if_match) then
    paths, words = arg.then_at_least_one_of, arg.then_err
  elseif arg.else_match and holds(arg.else_match) then
    paths, words = arg.else_then_at_least_one_of, arg.else_then_err
  end
  if not paths or count_set(record, paths) > 0 then return nil end
  return words and words:format(names(paths))
    or (updating and "when updating, " or "") .. "at least one of these fields must be non-empty: " .. names(paths)
end }

CHECKS.custom_entity_check = { fields = { "field_sources" }, valid_only = true, run = function(record, arg)
  local ok, err = arg.fn(record)
  if not ok then return err or "entity check failed" end
end }

-- The fields that a check looks at, and those of them that must be there.
local function sources(check, arg)
  if not check.fields then return arg, arg end
  local all, needed = {}, {}
  for index, key in ipairs(check.fields) do
    local paths = type(arg[key]) == "string" and { arg[key] } or arg[key] or {}
    for _, path in ipairs(paths) do
      all[#all + 1] = path
      if index == 1 then needed[#needed + 1] = path end
    end
  end
  return all, needed
end

-- Adds `err`, unless it is nil, to the errors of the whole entity.
function M.add_error(errors, err)
  if not err then return end
  errors["@entity"] = errors["@entity"] or {}
  table.insert(errors["@entity"], err)
end

local function run_one(schema, record, full, errors, name, arg)
  local check = CHECKS[name]
  if not check or type(arg) ~= "table" then return end
  local all, needed = sources(check, arg)
  local seen, given, valid = {}, false, true
  for _, path in ipairs(all) do
    local value = get(record, path)
    local field = definition(schema, path)
    if field and field.referenceable and validation.is_reference(value) then return end
    given, valid = given or value ~= nil, valid and not errors[path]
    set(seen, path, value)
  end
  if not valid and check.valid_only and not arg.run_with_invalid_fields then return end
  if not given and not (check.lenient and full) then return end
  if not check.lenient and not arg.run_with_missing_fields then
    local missing = false
    for _, path in ipairs(needed) do
      if get(record, path) == nil then
        set(errors, path, "field required for entity check" .. (full and "" or " when updating"))
        missing = true
      end
    end
    if missing then return end
  end
  M.add_error(errors, check.run(seen, arg, schema, errors, not full))
end

-- Runs all checks of a schema and adds their errors to `errors`. `full` says that the record is complete.
function M.run(schema, record, full, errors)
  for _, entry in ipairs(schema.entity_checks or {}) do
    local name, arg = next(entry)
    run_one(schema, record, full, errors, name, arg)
  end
end

return M
