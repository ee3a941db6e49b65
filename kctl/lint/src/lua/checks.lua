-- Finds the fields that a schema's entity checks name, but that their record lacks. Kong loads such a schema; the check
-- then throws, or never sees a value.
--
-- An entity check is a rule across fields, such as `at_least_one_of = { "a", "b" }`.
-- A stand-in is a table that replaces a library which the linter lacks, and accepts every use (doubt.lua).
local doubt = ...

-- Limit for nested definitions; it also ends cycles.
local MAX_DEPTH = 24
-- The arguments that name fields, for the checks that are not just a list of names.
local FIELD_ARGUMENTS =
  { "if_field", "then_field", "then_at_least_one_of", "else_then_at_least_one_of", "field_sources", "set1", "set2" }

local function is_real_table(value)
  return not doubt.is_standin(value) and type(value) == "table"
end
local function items(list)
  return ipairs(is_real_table(list) and list or {})
end

-- Whether the record may have a field with this dotted path. Stand-ins and other entities may have any.
local function may_have_field(record, path)
  if not is_real_table(record) or doubt.is_standin(record.fields) or record.type == "foreign" then
    return true
  end
  local name, rest = path:match("^([^.]*)%.(.*)$")
  for _, entry in items(record.fields) do
    if not is_real_table(entry) then
      return true
    end
    local field = entry[name or path]
    if field then
      return not rest or may_have_field(field, rest)
    end
  end
  return false
end

-- The names of the fields in the argument of one check.
local function list_field_names(argument)
  local names = {}
  for _, name in items(argument) do
    names[#names + 1] = name
  end
  for _, source in ipairs(is_real_table(argument) and FIELD_ARGUMENTS or {}) do
    for _, name in items(is_real_table(argument[source]) and argument[source] or { argument[source] }) do
      names[#names + 1] = name
    end
  end
  return names
end

-- Adds the problems of a record and of all records inside it. `path` is nil for the schema itself.
local function visit(problems, field, path, inherited, depth)
  if not is_real_table(field) or depth > MAX_DEPTH then
    return
  end
  for _, check in items(field.entity_checks) do
    local kind, argument = next(check)
    for _, name in ipairs(list_field_names(argument)) do
      if type(name) == "string" and not may_have_field(field, name) and not inherited[name:match("^[^.]*")] then
        problems[#problems + 1] =
          string.format("%s names %q, which is no field of %s", kind, name, path or "the schema")
      end
    end
  end

  for _, entry in items(field.fields) do
    local name, inner = next(entry)
    visit(problems, inner, (path and path .. "." or "") .. tostring(name), {}, depth + 1)
  end
  visit(problems, field.elements, path and path .. "[]", {}, depth + 1)
  visit(problems, field.values, path and path .. ".*", {}, depth + 1)
end

-- One sentence for each such field of a valid schema. `inherited` has the fields that it need not declare.
return function(schema, inherited)
  local problems = {}
  visit(problems, schema, nil, inherited, 0)
  return problems
end
