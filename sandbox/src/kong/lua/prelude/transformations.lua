-- Runs the `transformations` of a schema, which change values on their way to the datastore and back.
local checks = require "kong.standin.entity_checks"
local records = require "kong.standin.records"

local get = checks.get
local M = {}

-- The paths of a transformation's arguments.
local function list_paths(step)
  local paths = { unpack(step.input or {}) }
  for _, path in ipairs(step.needs or {}) do paths[#paths + 1] = path end
  return paths
end

-- A request must set all inputs or none. A change of the `stored` entity must also repeat the needed fields.
local function find_incomplete(step, entity, request, stored)
  local paths, is_need_changed = list_paths(step), false
  for _, path in ipairs(stored and step.needs or {}) do
    is_need_changed = is_need_changed or get(request, path) ~= get(stored, path)
  end
  if not is_need_changed and checks.count_set(request, step.input or {}) == 0 then return nil end
  return checks.all_or_none(is_need_changed and request or entity, paths) or checks.all_or_none(request, step.input or {})
end

-- Adds an error for each transformation that gets only some of its arguments. Returns the errors by field, or nil.
function M.check(schema, entity, request, stored, errors)
  for _, step in ipairs(schema.transformations or {}) do
    checks.add_error(errors, find_incomplete(step, entity, request, stored))
  end
  return next(errors) ~= nil and errors or nil
end

-- Calls `hook`, "on_write" or "on_read", of each transformation whose inputs are in `request`. Like Kong, it looks for
-- them in the whole entity once one transformation has run.
function M.apply(schema, hook, entity, request)
  for _, step in ipairs(schema.transformations or {}) do
    local paths, inputs, arguments = list_paths(step), step.input or {}, { entity }
    for index, path in ipairs(paths) do arguments[index] = get(entity, path) end
    if step[hook] and checks.count_set(request, inputs) == #inputs and checks.count_set(entity, paths) == #paths then
      local changes, err = step[hook](unpack(arguments))
      if err then error("transformation failed: " .. tostring(err), 0) end
      entity = records.merge(schema, changes, entity)
      request = entity
    end
  end
  return entity
end

return M
