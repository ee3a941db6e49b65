-- Loads a plugin as Kong would and reports Kong's errors about its handler, schema, entities, migrations and Admin API.
-- Receives the host and the environment; every finding goes to host.found(rule, file, line, sentence).
-- An error needs certainty: what may follow from an imitation (doubt.lua) is LOAD_UNCERTAIN.
local host, around, meta, version_of = ...
local now, null = host.kong.number, host.null
local raw_xpcall, doubt = around.raw_xpcall, around.doubt
local lacking_fields = host.prelude("own:checks")(doubt)
local prefix = "kong.plugins." .. host.plugin .. "."

local function place(message)
  local file, line = tostring(message):match("([%w_%-./]+%.lua):(%d+):")
  return file, tonumber(line)
end
local function found(rule, module, sentence, at)
  local file, line = place(at or "")
  if not file and module then file = around.own_file(prefix .. module) end
  host.found(rule, file or "", line or 0, sentence)
end

local function uncertain(module, sentence, at, cause)
  found("LOAD_UNCERTAIN", module, sentence .. "; perhaps only here, where the linter lacks or imitates " .. cause, at)
end

-- Reports a fault of a module. From the doubt `limit` on, the fault is not certain.
local function refuse(rule, module, sentence, at, limit)
  if doubt.level >= (limit or doubt.GUESSED) then return uncertain(module, sentence, at, doubt.cause) end
  -- Only a Kong with a database loads migrations.
  found(module:find("^migrations") and "MIGRATIONS_INVALID" or rule, module, sentence, at)
end

-- The files whose syntax errors are reported.
local reported = {}

local function has_endless_loop(file)
  local text = host.file(file or "") or ""
  return text:find("while[%s(]+true[%s)]+do") or text:find("until[%s(]+false")
end

-- Reports an error that a module has thrown.
local function explain(module, message)
  message = tostring(message):gsub("^error loading module '[^\n]*\n%s*", "")
  local function thrown(rule, sentence, is_certain)
    refuse(rule, module, sentence, message, is_certain and math.huge or doubt.TOUCHED)
  end

  for file, broken in pairs(around.broken) do
    if message:find(broken.words, 1, true) then
      reported[file] = true
      return thrown("SYNTAX_ERROR", broken.words, broken.certain)
    end
  end
  if around.exited then return thrown("OS_EXIT", "os.exit is called when the plugin is loaded, which ends Kong") end
  if host.exhausted() then
    if has_endless_loop(around.failed) then return thrown("LOAD_ENDLESS", "loading does not come to an end") end
    return found("LOAD_UNCERTAIN", module, "loading takes more steps than the linter allows", message)
  end

  local absent = message:match("module '([^'\n]+)' not found")
  local is_certain = around.missing[absent or ""]
  if is_certain == nil then return thrown("LOAD_ERROR", message) end
  local sentence = "module '" .. absent .. "' not found"
  if absent:gsub("/", ".") ~= "kong.plugins.base_plugin" then return thrown("MODULE_NOT_FOUND", sentence, is_certain) end
  thrown("BASE_PLUGIN_GONE", sentence .. ": it extends BasePlugin, which Kong 3.0 removed", is_certain)
end

local function try(name)
  around.exited, around.failed, around.asked, doubt.level = nil, nil, {}, doubt.NONE
  local ok, result = raw_xpcall(function() return require(name) end, function(message)
    return type(message) == "string" and message or "(error object is " .. (type(message) == "table" and "a table" or tostring(message)) .. ")"
  end)
  around.guarded = 0
  return ok and not host.exhausted() and not around.exited, result, ok
end

-- Loads the module again with stand-ins for the files, commands and variables that it wanted from the node. If the
-- result changes, only a real node can tell whether the plugin loads.
local function try_as_on_node(module, before, first)
  local asked, told = around.asked, {}
  if #asked == 0 or host.exhausted() then return false end
  around.unload(before)
  around.lent = true
  host.loading(module)
  local loads, result = try(prefix .. module)
  around.lent = false
  if not loads and result == first then return false end
  for _, what in ipairs(asked) do
    if not told[what] then
      told[what] = true
      found("LOAD_NEEDS_NODE", module, "loading needs " .. what .. ", which must exist on every node", first)
    end
  end
  return true, loads, result
end

-- Loads a module and returns it, or nil if there is none. Returns nil, true if loading failed, after reporting that.
local function load(module)
  local name = prefix .. module
  doubt.level = doubt.NONE
  if not around.own_file(name) then return nil, false end
  host.loading(module)
  local before = around.loaded()
  local loads, result, ok = try(name)
  if loads then return result, false end
  -- Kong takes this message to mean that there is no such file, whoever throws it.
  if not ok and result:find("module '" .. name .. "' not found", 1, true) then return nil, false end

  -- Nothing on a node mends a module that is certainly missing.
  local on_node, loads_there, there
  if ok or not around.missing[result:match("module '([^'\n]+)' not found") or ""] then
    on_node, loads_there, there = try_as_on_node(module, before, result)
  end
  if on_node then return loads_there and there or nil, not loads_there end
  explain(module, ok and "" or result)
  return nil, true
end

-- Handler -------------------------------------------------------------------------------------------------------------

local function implements(handler, phase)
  local method = handler[phase]
  if type(method) ~= "function" then return false end
  if now < 300 and handler.super then return rawget(handler, phase) ~= nil end
  return true
end

local function show(value)
  if type(value) == "string" then return string.format("%q", value) end
  return tostring(value)
end

local function handler_of()
  local handler, failed = load("handler")
  if failed then return end
  if handler == nil then
    return refuse("HANDLER_MISSING", "handler", host.plugin .. " has no handler.lua: Kong finds no plugin of that name")
  end
  if type(handler) ~= "table" then
    return refuse("HANDLER_INVALID", "handler", "handler.lua returns " .. (handler == true and "nothing" or "a " .. type(handler))
      .. ", and must return a table")
  end
  local ok, priority, version = raw_xpcall(function() return handler.PRIORITY, handler.VERSION end, tostring)
  if not ok then return explain("handler", priority) end
  local proxied = doubt.is_standin(handler)
  if now >= 300 then
    local whole = type(priority) == "number" and priority == priority and math.abs(priority) ~= math.huge
      and math.floor(priority) == priority
    if not whole and not proxied then
      refuse("PRIORITY_INVALID", "handler", "PRIORITY is " .. show(priority) .. ", and must be a whole number")
    elseif (type(version) ~= "string" or not version_of(version)) and not proxied then
      refuse("HANDLER_VERSION_INVALID", "handler", "VERSION is " .. show(version) .. ", and must be like \"1.2.3\", with at most three parts")
    end
  else
    if priority ~= nil and type(priority) ~= "number" then
      refuse("PRIORITY_INVALID", "handler", "PRIORITY is " .. show(priority) .. ", and must be a number")
    elseif priority == nil then
      found("PRIORITY_MISSING", "handler", "PRIORITY is missing: it is 0, after all of Kong's own plugins; Kong 3 requires one")
    end
    if type(version) ~= "string" or not version_of(version) then
      found("VERSION_MISSING", "handler", "VERSION is " .. show(version) .. "; Kong 3 requires one like \"1.2.3\"")
    end
  end
  if now >= 300 and not proxied then
    for name, taken in pairs(require("kong.standin.bundled").priorities) do
      if taken == priority then
        found("PRIORITY_TAKEN", "handler", "PRIORITY " .. tostring(priority) .. " equals bundled \"" .. name .. "\": the names decide which runs first")
      end
    end
  end
  if now >= 203 and implements(handler, "response") and (implements(handler, "header_filter") or implements(handler, "body_filter")) then
    refuse("PHASES_CONFLICT", "handler", "it has `response` together with `header_filter` or `body_filter`, which Kong refuses")
  end
  if now < 300 and type(handler.is) == "function" or now < 101 then
    -- Kong makes an object of the class.
    host.loading("handler")
    local made, err = raw_xpcall(function()
      local above = getmetatable(handler)
      if now < 101 or type(above) == "table" and above.__call then return handler() end
    end, tostring)
    if not made then explain("handler", err) end
  end
  host.handler(type(priority) == "number" and priority or nil, type(version) == "string" and version or nil)
end

-- Schema --------------------------------------------------------------------------------------------------------------

local MOST_TOLD = 5
local function tell(rule, module, before, errors)
  table.sort(errors)
  local told = table.concat(errors, "; ", 1, math.min(#errors, MOST_TOLD))
  if #errors > MOST_TOLD then told = told .. "; and " .. (#errors - MOST_TOLD) .. " more" end
  if not host.kong.is_known then doubt.guess("the rules of this Kong") end
  refuse(rule, module, before .. told)
end

-- Runs a check of a loaded definition, and returns its errors. If it throws, the linter has met its own limit.
local function errors_of(module, check, ...)
  local ok, errors = raw_xpcall(check, tostring, ...)
  if ok then return errors end
  found("LOAD_UNCERTAIN", module, "the linter cannot check this definition: " .. errors)
end

local function check_entity_checks(module, schema, inherited)
  for _, sentence in ipairs(errors_of(module, lacking_fields, schema, inherited) or {}) do
    refuse("SCHEMA_CHECK_FIELD", module, "the entity check " .. sentence)
  end
end

local function looks_old(schema)
  if type(schema.fields) ~= "table" or schema.name ~= nil then return false end
  return schema.no_consumer ~= nil or schema.self_check ~= nil or next(schema.fields) == nil
    or not meta.is_array(schema.fields)
end

local function schema_of()
  local schema, failed = load("schema")
  if failed then return end
  if schema == nil then
    return refuse("SCHEMA_MISSING", "schema", host.plugin .. " has no schema.lua: no configuration schema found for plugin")
  end
  if type(schema) ~= "table" then
    return refuse("SCHEMA_INVALID", "schema", "schema.lua returns " .. (schema == true and "nothing" or "a " .. type(schema))
      .. ", and must return a table")
  end
  if doubt.is_standin(schema) then return end
  host.loading("schema")
  if now < 300 and schema.name == nil then
    local errors = now >= 15 and meta.legacy(schema) or {}
    if #errors > 0 then return tell("SCHEMA_INVALID", "schema", "failed converting legacy schema: ", errors) end
    return found("SCHEMA_OLD_FORM", "schema", "the schema has the format from before Kong 1.0, which Kong 3.0 no longer accepts")
  end
  if looks_old(schema) then
    return refuse("SCHEMA_OLD", "schema",
      "the schema has the format from before 1.0 (a map of fields and no name), which Kong 3.0 no longer accepts")
  end
  local errors = errors_of("schema", meta.plugin, schema)
  if not errors then return end
  if #errors == 0 then check_entity_checks("schema", schema, meta.inherited) end
  -- Kong 1.0 only warned about errors in a new-style schema.
  if #errors > 0 then tell(now == 100 and "SCHEMA_DOUBTFUL" or "SCHEMA_INVALID", "schema", "schema violation: ", errors) end
  if type(schema.name) == "string" and schema.name ~= host.plugin then
    found("SCHEMA_NAME", "schema", "the schema has the name " .. show(schema.name) .. ", which Kong ignores")
  end
end

-- Entities and migrations ---------------------------------------------------------------------------------------------

local CORE = {}
for name in ([[consumers routes services plugins upstreams targets certificates snis ca_certificates tags workspaces apis
  cluster_ca parameters clustering_data_planes vaults keys key_sets filter_chains consumer_groups ssl_certificates
  ssl_servers_names keyauth_credentials basicauth_credentials jwt_secrets hmacauth_credentials oauth2_credentials
  oauth2_tokens oauth2_authorization_codes acls sessions ratelimiting_metrics response_ratelimiting_metrics acme_storage
  vaults_beta]]):gmatch("%S+") do CORE[name] = true end

local function daos_of()
  local daos, failed = load("daos")
  if failed or daos == nil then return end
  if doubt.is_standin(daos) then return end
  if type(daos) ~= "table" or (now >= 300 and not meta.is_array(daos)) then
    return refuse("DAOS_INVALID", "daos", type(daos) == "table"
      and "daos.lua returns a table with names as keys; since 3.0 Kong accepts only a list (non-array daos definition table)"
      or "daos.lua returns " .. (daos == true and "nothing" or "a " .. type(daos)) .. ", and must return a list of schemas")
  end
  if now < 15 then return end
  local list, keyed = {}, daos[1] == nil and next(daos) ~= nil
  for key, schema in pairs(daos) do
    local skip = keyed and (key == "tables" and not (type(schema) == "table" and schema.fields))
    if not skip and (now >= 208 or not keyed or type(schema) == "table" and schema.name) then list[#list + 1] = schema end
  end
  if keyed then found("DAOS_OLD_FORM", "daos", "daos.lua returns a table with names as keys, which Kong 3.0 no longer accepts") end
  for _, schema in ipairs(list) do
    if type(schema) == "table" and type(schema.name) == "string" then CORE[schema.name] = true end
  end
  for _, schema in ipairs(list) do
    local errors = errors_of("daos", meta.entity, schema, CORE)
    if not errors then return end
    if #errors == 0 then check_entity_checks("daos", schema, { ttl = true, ws_id = true }) end
    local name = type(schema) == "table" and schema.name
    if #errors > 0 then tell("DAOS_INVALID", "daos", "the schema of the entity " .. tostring(name) .. " is invalid: ", errors) end
  end
end

local function migration_errors(migration)
  local errors = {}
  local databases = { postgres = true }
  if now < 304 then databases.cassandra = true end
  local seen = 0
  for key, value in pairs(migration) do
    if key ~= "name" and not databases[key] then
      errors[#errors + 1] = tostring(key) .. ": unknown field"
    elseif databases[key] then
      if type(value) ~= "table" then
        errors[#errors + 1] = key .. ": expected a record"
      else
        for part, content in pairs(value) do
          local wanted = part == "up" and "string" or (part == "teardown" or part == "up_f") and "function" or nil
          if part == "up_f" and now < 203 then wanted = nil end
          if not wanted then errors[#errors + 1] = key .. "." .. tostring(part) .. ": unknown field"
          elseif type(content) ~= wanted then errors[#errors + 1] = key .. "." .. part .. ": expected a " .. wanted
          else seen = seen + 1 end
        end
      end
    end
  end
  for name in pairs(databases) do
    if migration[name] == nil then errors[#errors + 1] = name .. ": required field missing" end
  end
  if #errors == 0 and seen == 0 then errors[1] = "at least one of postgres.up, postgres.teardown must be non-empty" end
  return errors
end

local function migrations_of()
  if now < 15 then return end
  local name = around.own_file(prefix .. "migrations") and "migrations"
    or around.own_file(prefix .. "migrations.init") and "migrations.init" or nil
  if not name then
    local old = around.own_file(prefix .. "migrations.postgres") or around.own_file(prefix .. "migrations.cassandra")
    if old then
      host.found("MIGRATIONS_OLD_FORM", old, 0, "the migrations have the format from before Kong 1.0; Kong ignores them and runs none")
    end
    return
  end
  local index, failed = load(name)
  if failed or index == nil or doubt.is_standin(index) then return end
  if type(index) ~= "table" then return found("MIGRATIONS_INVALID", name, "the list of migrations must be a table") end
  for _, step in ipairs(index) do
    local module = "migrations." .. tostring(step)
    local migration, broken = load(module)
    if not broken then
      if migration == nil then
        found("MIGRATIONS_INVALID", name, "failed to load migration '" .. prefix .. module .. "': the file is missing")
      elseif type(migration) ~= "table" then
        found("MIGRATIONS_INVALID", module, "a migration must return a table")
      elseif not doubt.is_standin(migration) then
        local errors = migration_errors(migration)
        if #errors > 0 then
          tell("MIGRATIONS_INVALID", module, "with a database Kong refuses migration " .. tostring(step) .. ": ", errors)
        end
      end
    end
  end
end

-- Admin API -----------------------------------------------------------------------------------------------------------

local function api_of()
  around.as_worker()
  for _, module in ipairs { "api", now >= 201 and "status_api" or nil } do
    local api, failed = load(module)
    if not failed and api ~= nil and type(api) ~= "table" and api ~= true then
      refuse("API_ERROR", module, module .. ".lua returns a " .. type(api) .. ", and must return a table of routes")
    end
  end
end

-- All files -----------------------------------------------------------------------------------------------------------

local util = around.util

local function walk(proto, write, seen)
  local info = util.funcinfo(proto)
  for pc = 1, (info.bytecodes or 1) - 1 do
    local ins = util.funcbc(proto, pc)
    if not ins then break end
    if ins < 0 then ins = ins + 4294967296 end
    if ins % 256 == write then
      local name = util.funck(proto, -math.floor(ins / 65536) - 1)
      if type(name) == "string" then seen(name, util.funcinfo(proto, pc).currentline) end
    end
  end
  if info.children then
    for index = -1, -65536, -1 do
      local constant = util.funck(proto, index)
      if constant == nil then break end
      if type(constant) == "proto" then walk(constant, write, seen) end
    end
  end
end

local function all_files()
  host.loading("")
  local probe = host.compile("probe_global = 1", "=probe")
  local write
  for pc = 1, 8 do
    local ins = util.funcbc(probe, pc)
    if not ins then break end
    if ins < 0 then ins = ins + 4294967296 end
    if util.funck(probe, -math.floor(ins / 65536) - 1) == "probe_global" then write = ins % 256 end
  end
  for _, file in ipairs(host.files) do
    local text, chunk = host.file(file)
    local made, err = host.compile(text, chunk)
    if not made then
      if not reported[file] then
        local _, line = place(err)
        host.found("SYNTAX_ERROR_UNUSED", file, line or 0, err)
      end
    elseif write and not text:find("module%s*%(") then
      local told, list, first = {}, {}, nil
      walk(made, write, function(name, line)
        if not told[name] and not around.globals[name] then
          told[name] = true
          list[#list + 1] = name
          first = math.min(first or line, line)
        end
      end)
      if #list > 0 then
        table.sort(list)
        local names = table.concat(list, ", ", 1, math.min(#list, 8)) .. (#list > 8 and ", …" or "")
        host.found("GLOBAL_WRITTEN", file, first, (#list == 1 and "it writes the global " or "it writes the globals ")
          .. names .. ", which all plugins of a worker share")
      end
    end
  end
end

handler_of()
schema_of()
daos_of()
migrations_of()
api_of()
if around.executed then
  found("OS_EXECUTE_LOADING", "handler", around.executed .. " is called when the plugin is loaded")
end
for _, other in ipairs(around.foreign) do host.foreign(other.name, other.optional) end
all_files()
