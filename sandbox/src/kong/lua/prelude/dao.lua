-- Creates, replaces, changes and reads entities as Kong's DAOs do, up to the checks that the datastore makes.
local host = require "kong.standin.host"
local entities = require "kong.standin.entities"
local records = require "kong.standin.records"
local transformations = require "kong.standin.transformations"
local validation = require "kong.standin.validation"

local null = host.null
local M = {}

-- The schemas of the loaded plugins by name.
local plugins = {}

-- Whether the entities are in LMDB, and not in a database.
local is_cached = host.configuration().database == "off"

-- Most processes use few of the schemas, so each is prepared at its first use.
function M.load(schemas)
  local function prepare(_, name)
    if schemas[name] == nil then return nil end
    local schema = records.copy(schemas[name])
    records.require_records(schema.fields)
    plugins[name] = schema
    return schema
  end
  plugins = setmetatable({}, { __index = prepare })
end

-- A schema in the form of the Admin API, or nil. `kind` is "plugins", "entities", or "configs" for a plugin's
-- configuration alone.
function M.schema(kind, name)
  local schema = (kind == "entities" and entities.schemas or plugins)[name]
  if schema and kind == "configs" then
    for _, entry in ipairs(entities.plugin_schema(schema).fields) do schema = entry.config or schema end
  end
  return schema and require("kong.standin.schema_json").of(schema)
end

-- The schema for `value`, or nil and the errors by field.
local function schema_for(kind, value)
  if kind == "routes" then return entities.route_schema(value) end
  if kind ~= "plugins" then return entities.schemas[kind] end
  local name = value.name
  if name == nil or name == null then return nil, { name = "required field missing" } end
  if type(name) ~= "string" then error("plugin name is not a string") end
  local own = plugins[name]
  if own then return entities.plugin_schema(own) end
  return nil, { name = "plugin '" .. name .. "' not enabled; add it to the 'plugins' configuration property" }
end

-- References ------------------------------------------------------------------------------------------------------------

-- The fields by which a reference may name an entity instead of its id.
local NAMES = { services = { "name" }, routes = { "name" }, consumers = { "username", "custom_id" } }

local function resolve(field, reference)
  local errors = {}
  for _, name in ipairs(NAMES[field.reference] or {}) do
    local wanted = reference[name]
    if type(wanted) == "string" and wanted ~= "" then
      local found = host.db_find(field.reference, name, wanted)
      if found then return { id = found.id } end
      errors[name] = string.format("the foreign key cannot be resolved with '{%s=%q}' for an existing '%s' entity", name,
        wanted, field.reference)
    end
  end
  return reference, next(errors) ~= nil and errors or nil
end

-- Replaces names in references by ids. Returns the errors by field, or nil.
local function resolve_all(schema, entity)
  local errors = {}
  for _, entry in ipairs(schema.fields) do
    local name, field = next(entry)
    local reference = entity[name]
    if field.type == "foreign" and type(reference) == "table" and validation.field(field, reference) then
      entity[name], errors[name] = resolve(field, reference)
    end
  end
  return next(errors) ~= nil and errors or nil
end

-- Protocols -------------------------------------------------------------------------------------------------------------

local function share(plugin, route)
  for _, wanted in ipairs(plugin.protocols) do
    for _, protocol in ipairs(route.protocols) do
      if wanted == protocol then return true end
    end
  end
  return false
end

-- Kong compares protocols only if the request has some. Without an id, it finds any route but no service. Returns the
-- errors, or nil.
local function protocol_errors(plugin)
  if type(plugin.protocols) ~= "table" then return nil end
  if type(plugin.route) == "table" then
    local route = host.db_select("routes", plugin.route.id)
    if not route or share(plugin, route) then return nil end
    return { protocols = "must match the associated route's protocols" }
  elseif type(plugin.service) == "table" then
    local count = validation.field({ type = "string", uuid = true }, plugin.service.id) and 1 or 0
    for _, route in ipairs(host.db_list "routes") do
      if type(route.service) == "table" and route.service.id == plugin.service.id then
        if share(plugin, route) then return nil end
        count = count + 1
      end
    end
    if count == 0 then return nil end
    return { protocols = "must match the protocols of at least one route pointing to this Plugin's service" }
  end
end

-- The same for a change: what Kong reads of the stored row depends on the fields of the request.
local function changed_protocol_errors(stored, patch)
  if not (patch.protocols or patch.service or patch.route) then return nil end
  local known = patch.protocols and patch.route and {} or stored
  return protocol_errors { protocols = patch.protocols or known.protocols, service = patch.service or known.service,
    route = patch.route or known.route }
end

-- Operations ------------------------------------------------------------------------------------------------------------
-- Each returns the entity; or nil, the errors by field, and whether these are references that nothing matches.

-- The values of a request; those of a form are text, and get the types of the schema.
local function typed(kind, given, is_text)
  local schema = is_text and schema_for(kind, given)
  return schema and require("kong.standin.inference").record(schema, given) or given
end

-- The errors of the `entity` that `request` results in, or nil. `stored` is the entity that the request changes. Entity
-- checks may rewrite `entity`.
local function find_errors(schema, entity, request, stored)
  return transformations.check(schema, entity, request, stored, validation.record(schema, entity, not stored) or {})
end

-- Completes and validates an entity without looking at the datastore.
function M.validate(kind, given, is_text)
  given = typed(kind, given, is_text)
  local schema, errors = schema_for(kind, given)
  if not schema then return nil, errors end
  local entity
  entity, errors = records.complete(schema, given, "insert")
  -- Kong does not stop at these errors, and then throws because there is no record.
  if not entity then error("attempt to index local 'input' (a nil value): " .. tostring(next(errors))) end
  -- Kong validates a copy of a declarative configuration's entity, so it stores nothing that a check rewrites.
  errors = find_errors(schema, records.copy(entity), entity)
  if errors then return nil, errors end
  return entity
end

-- Completes and validates an entity that is created, or replaces another if `context` is "upsert". `by_name` says that
-- the request names it by its instance name; then Kong does not compare protocols.
function M.insert(kind, given, is_text, context, by_name)
  given = typed(kind, given, is_text)
  local errors = kind == "plugins" and not by_name and protocol_errors(given)
  if errors then return nil, errors end
  local schema
  schema, errors = schema_for(kind, given)
  if not schema then return nil, errors end
  local entity
  entity, errors = records.complete(schema, given, context or "insert")
  if not entity then return nil, errors end
  errors = resolve_all(schema, entity)
  if errors then return nil, errors, true end
  errors = find_errors(schema, entity, given)
  if errors then return nil, errors end
  return transformations.apply(schema, "on_write", entity, given)
end

-- A plugin of a declarative configuration as Kong stores it. Its transformations see no nulls.
function M.transform(row, request)
  local schema = schema_for("plugins", row)
  if not schema.transformations then return row end
  local bare = require("kong.standin.db").without_nulls(row)
  return records.merge(schema, transformations.apply(schema, "on_write", bare, request or bare), row)
end

-- A stored row in the shape of the present schemas. A plugin that is not loaded keeps its row as it is. `bare` leaves
-- deprecated fields out.
function M.read(kind, row, bare)
  local own = kind ~= "plugins" or plugins[row.name]
  if not own or host.version_num < 1000000 then return row end
  local schema = schema_for(kind, row)
  if kind == "plugins" and is_cached then row = records.unset_optional(schema, records.copy(row)) end
  return (records.complete(schema, transformations.apply(schema, "on_read", row, row), "select", bare))
end

function M.read_all(kind, rows)
  for index, row in ipairs(rows) do rows[index] = M.read(kind, row) end
  return rows
end

-- `stored`, a row of the datastore, changed by `patch`.
function M.update(kind, stored, patch, is_text, by_name)
  if kind == "plugins" and patch.name == nil then patch.name = stored.name end
  patch = typed(kind, patch, is_text)
  local errors = kind == "plugins" and not by_name and changed_protocol_errors(stored, patch)
  if errors then return nil, errors end
  local schema
  schema, errors = schema_for(kind, records.merge({ fields = {} }, patch, stored))
  if not schema then return nil, errors end
  local changes
  changes, errors = records.complete(schema, patch, "update")
  if not changes then return nil, errors end
  stored = M.read(kind, stored, true)
  local entity = records.merge(schema, changes, stored)
  errors = resolve_all(schema, entity)
  if errors then return nil, errors, true end
  errors = find_errors(schema, entity, patch, stored)
  if errors then return nil, errors end
  return transformations.apply(schema, "on_write", entity, patch)
end

return M
