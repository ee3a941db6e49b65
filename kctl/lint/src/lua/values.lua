-- Loads a plugin's schema, and validates configurations with it. Gives host.inspected the JSON of a `Validation`
-- (values.rs), or the reason why the schema is unknown.
local host, env, meta = ...
local describing = host.prelude("own:describing")(host, env, meta)
local doubt, to_json = env.doubt, describing.to_json

doubt.level = doubt.NONE
local loaded, why = describing.load("schema")
if loaded and doubt.level == doubt.GUESSED then
  why = "it depends on " .. tostring(doubt.cause) .. ", which only Kong has"
elseif loaded and loaded.name == nil then
  why = "it has the format from before Kong 1.0"
end

local files = {}
for file in pairs(loaded and env.ran or {}) do
  files[#files + 1] = file
end

local function give_up(reason)
  host.inspected(to_json({ Err = { reason = reason, files = files } }))
end

if why then
  return give_up(why)
end

local simulated = {}

-- Copies a field's definition without what comes from libraries that the linter lacks. Such a field takes any value,
-- and counts as secret.
local function keep_known(field, path, depth)
  if depth > describing.MAX_DEPTH or doubt.is_standin(field) or type(field) ~= "table" then
    simulated[#simulated + 1] = path
    return { type = "json", referenceable = true }
  end
  local known = {}
  for name, value in pairs(field) do
    if name == "elements" or name == "keys" or name == "values" then
      known[name] = keep_known(value, path, depth + 1)
    elseif doubt.is_standin(value) and (name == "fields" or name == "type" or name == "default") then
      return keep_known(value, path, depth)
    elseif doubt.is_standin(value) then
      simulated[#simulated + 1] = path
    elseif name == "fields" then
      known.fields = {}
      for index, entry in ipairs(value) do
        if doubt.is_standin(entry) then
          return keep_known(entry, path, depth)
        end
        local key, inner = next(entry)
        known.fields[index] = { [key] = keep_known(inner, path == "" and key or path .. "." .. key, depth + 1) }
      end
    else
      known[name] = value
    end
  end
  return known
end

local schema = keep_known(loaded, "", 0)
local top_fields = {}
for _, entry in ipairs(schema.fields or {}) do
  local name, field = next(entry)
  top_fields[name] = field
end
local declares_no_config = schema.fields and not top_fields.config
if not (declares_no_config or top_fields.config and top_fields.config.fields) then
  return give_up("its fields come from a module that only Kong has")
end

local records, validation = require("kong.standin.records"), require("kong.standin.validation")

records.require_records(schema.fields)

local function validate(body)
  -- kctl sends Kong no empty `config` for such a plugin.
  if declares_no_config and type(body.config) == "table" and next(body.config) == nil then
    body.config = nil
  end
  -- Only the shorthand fields of the configuration can fail here.
  local entity, errors = records.complete(schema, body, "insert")
  return errors and { config = errors } or validation.record(schema, entity, true)
end

-- Whether an objection may be due to a default or a rule that `keep_known` has left out.
local function may_be_simulated(objection)
  for _, path in ipairs(simulated) do
    local one, other = path .. ".", objection.path .. "."
    if one:sub(1, #other) == other or other:sub(1, #one) == one then
      return true
    end
  end
  return false
end

-- Flattens the errors, which are nested like the values. Kong's Admin API counts list items from 0.
local function collect(objections, path, errors)
  if type(errors) ~= "table" then
    objections[#objections + 1] = { path = path, message = tostring(errors) }
    return
  end
  for key, inner in pairs(errors) do
    if key == "@entity" then
      collect(objections, path, table.concat(inner, "; "))
    else
      collect(objections, path .. "." .. (type(key) == "number" and key - 1 or key), inner)
    end
  end
end

local verdicts = {}
for index, text in ipairs(host.configs) do
  -- This renews the budget of instructions.
  host.loading("")
  doubt.level = doubt.NONE
  local objections = {}
  local has_run, problem = env.raw_pcall(function()
    local errors = validate(host.json_decode(text)) or {}
    collect(objections, "config", errors.config or {})
    collect(objections, "protocols", top_fields.protocols and errors.protocols or {})
    collect(objections, "config", { ["@entity"] = errors["@entity"] })
  end)
  if not has_run then
    objections = { { path = "config", message = "a validator failed: " .. tostring(problem) } }
  end
  local is_certain = has_run and doubt.level == doubt.NONE
  for _, objection in ipairs(objections) do
    is_certain = is_certain and not may_be_simulated(objection)
  end
  verdicts[index] = { objections = objections, is_certain = is_certain }
end

host.inspected(describing.json_object({
  Ok = describing.json_object({
    schema = to_json({ fields = schema.fields }),
    files = to_json(files),
    simulated = to_json(simulated),
    verdicts = to_json(verdicts),
  }),
}))
