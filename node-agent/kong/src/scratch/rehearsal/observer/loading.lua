-- Records the lines and needs of plugins while their modules load, and the lines of their validators.
local calls = require "kctl.calls"
local lines = require "kctl.lines"
local records = require "kctl.records"
local sources = require "kctl.sources"

local loading = {}

local real_require = require

-- Kong calls a schema's functions while it reads the configurations. A hook for all of that is slow.
local function measure_validators(schema, seen)
  seen[schema] = true
  for key, value in next, schema do
    if type(value) == "table" and not seen[value] then
      measure_validators(value, seen)
    elseif type(value) == "function" and sources.files[debug.getinfo(value, "S").source] then
      schema[key] = function(...)
        return lines.measure(value, ...)
      end
    end
  end
end

local function is_tested_module(name)
  for _, modules in pairs(SETUP.tested) do
    if modules[name] then
      return true
    end
  end
  return false
end

-- Another plugin may be the first to load a tested module.
local function load_tested(name)
  local module = lines.measure(real_require, name)
  if type(module) == "table" and name:find("^kong%.plugins%.[^.]+%.schema$") then
    measure_validators(module, {})
  end
  return module
end

-- `prepare` runs before each module of a plugin loads.
function loading.observe(prepare)
  _G.require = function(name)
    if type(name) ~= "string" or package.loaded[name] then
      return real_require(name)
    end
    local plugin = name:match("^kong%.plugins%.([^.]+)")
    local is_tested = SETUP.measured[plugin] or is_tested_module(name)
    -- The error for a missing module names the caller's line.
    if not (plugin or is_tested) or not package.searchpath(name, package.path) then
      return real_require(name)
    end

    prepare()
    local load_module = is_tested and load_tested or real_require
    if not plugin or records.get_call() then
      return load_module(name)
    end
    return calls.run(calls.create(records.background, plugin, "load"), load_module, name)
  end
end

return loading
