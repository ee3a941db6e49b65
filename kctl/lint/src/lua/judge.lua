-- Loads a plugin as Kong would and reports Kong's errors about its handler, schema, entities, migrations and Admin API.
-- Every finding goes to host.found(rule, file, line, sentence).
--
-- It gets `host` from isolated/plugin/host.rs, the environment from boot.lua and the schema rules from meta.lua.
-- Versions of Kong are numbers: 309 is 3.9, and 15 is 0.15.
--
-- An error needs certainty. If the plugin fails after it has used something that the linter only imitates (doubt.lua),
-- the finding is the warning LOAD_UNCERTAIN.
-- A stand-in is a table that replaces a library which the linter lacks, and accepts every use (doubt.lua).
-- Its contents are unknown, so the checks skip it.
local host, env, meta, parse_version = ...
local kong_version, null = host.kong.number, host.null
local raw_xpcall, doubt = env.raw_xpcall, env.doubt
local find_unknown_fields = host.prelude("own:checks")(doubt)
local facts = host.prelude("own:facts")(doubt)
local prefix = "kong.plugins." .. host.plugin .. "."

local function parse_location(message)
  local file, line = tostring(message):match("([%w_%-./]+%.lua):(%d+):")
  return file, tonumber(line)
end

-- `at` is a message of Lua that may name the file and the line.
local function report(rule, module, sentence, at)
  local file, line = parse_location(at or "")
  if not file and module then
    file = env.own_file(prefix .. module)
  end
  host.found(rule, file or "", line or 0, sentence)
end

local function report_uncertain(module, sentence, at, cause)
  report("LOAD_UNCERTAIN", module, sentence .. "; perhaps only here, where the linter lacks or imitates " .. cause, at)
end

-- Reports a fault of a module as an error, or as uncertain if the doubt has reached `limit`.
local function report_error(rule, module, sentence, at, limit)
  if doubt.level >= (limit or doubt.GUESSED) then
    return report_uncertain(module, sentence, at, doubt.cause)
  end
  -- Only a Kong with a database loads migrations.
  report(module:find("^migrations") and "MIGRATIONS_INVALID" or rule, module, sentence, at)
end

-- The files whose syntax errors are reported.
local reported = {}

-- Tells an endless loop from a long computation, which also runs out of instructions.
local function has_endless_loop(file)
  local text = host.file(file or "") or ""
  return text:find("while[%s(]+true[%s)]+do") or text:find("until[%s(]+false")
end

-- Reports an error that a module has thrown.
local function report_load_error(module, message)
  message = tostring(message):gsub("^error loading module '[^\n]*\n%s*", "")
  -- Any doubt makes a thrown error uncertain, unless Kong would certainly get there too.
  local function report_thrown(rule, sentence, is_certain)
    report_error(rule, module, sentence, message, is_certain and math.huge or doubt.TOUCHED)
  end

  for file, broken in pairs(env.broken) do
    if message:find(broken.words, 1, true) then
      reported[file] = true
      return report_thrown("SYNTAX_ERROR", broken.words, broken.certain)
    end
  end
  if env.exited then
    return report_thrown("OS_EXIT", "os.exit is called when the plugin is loaded, which ends Kong")
  end
  if host.exhausted() then
    if has_endless_loop(env.failed) then
      return report_thrown("LOAD_ENDLESS", "loading does not come to an end")
    end
    return report("LOAD_UNCERTAIN", module, "loading takes more steps than the linter allows", message)
  end

  local missing_module = message:match("module '([^'\n]+)' not found")
  local is_certain = env.missing[missing_module or ""]
  if is_certain == nil then
    return report_thrown("LOAD_ERROR", message)
  end
  local sentence = "module '" .. missing_module .. "' not found"
  if missing_module:gsub("/", ".") ~= "kong.plugins.base_plugin" then
    return report_thrown("MODULE_NOT_FOUND", sentence, is_certain)
  end
  report_thrown("BASE_PLUGIN_GONE", sentence .. ": it extends BasePlugin, which Kong 3.0 removed", is_certain)
end

-- Returns whether the module loads, its value or error, and whether `require` returned without throwing.
local function try_require(name)
  env.exited, env.failed, env.node_needs, doubt.level = nil, nil, {}, doubt.NONE
  local ok, result = raw_xpcall(function()
    return require(name)
  end, function(message)
    return type(message) == "string" and message
      or "(error object is " .. (type(message) == "table" and "a table" or tostring(message)) .. ")"
  end)
  env.pcall_depth = 0
  return ok and not host.exhausted() and not env.exited, result, ok
end

-- Loads the module again with stand-ins for the files, commands and variables that it wanted from the node. If the
-- result changes, only a real node can tell whether the plugin loads.
-- Returns whether the result changed, then whether the module loads, and its value.
local function try_as_on_node(module, before, first)
  local node_needs, listed = env.node_needs, {}
  if #node_needs == 0 or host.exhausted() then
    return false
  end
  env.unload(before)
  env.simulates_node = true
  host.loading(module)
  local loads, result = try_require(prefix .. module)
  env.simulates_node = false
  if not loads and result == first then
    return false
  end
  for _, what in ipairs(node_needs) do
    if not listed[what] then
      listed[what] = true
      report("LOAD_NEEDS_NODE", module, "loading needs " .. what .. ", which must exist on every node", first)
    end
  end
  return true, loads, result
end

-- Loads a module and returns it, or nil if there is none. Returns nil, true if loading failed, after reporting that.
local function load(module)
  local name = prefix .. module
  doubt.level = doubt.NONE
  if not env.own_file(name) then
    return nil, false
  end
  host.loading(module)
  local before = env.loaded()
  local loads, result, ok = try_require(name)
  if loads then
    return result, false
  end
  -- Kong takes this message to mean that there is no such file, whoever throws it.
  if not ok and result:find("module '" .. name .. "' not found", 1, true) then
    return nil, false
  end

  -- A second try is pointless if a module is missing that no node can have.
  local depends_on_node, loads_on_node, result_on_node
  if ok or not env.missing[result:match("module '([^'\n]+)' not found") or ""] then
    depends_on_node, loads_on_node, result_on_node = try_as_on_node(module, before, result)
  end
  if depends_on_node then
    return loads_on_node and result_on_node or nil, not loads_on_node
  end
  report_load_error(module, ok and "" or result)
  return nil, true
end

-- Handler -------------------------------------------------------------------------------------------------------------

-- Whether the handler has code for a phase. Before Kong 3, the methods that it inherits from BasePlugin do not count.
local function implements(handler, phase)
  local method = handler[phase]
  if type(method) ~= "function" then
    return false
  end
  if kong_version < 300 and handler.super then
    return rawget(handler, phase) ~= nil
  end
  return true
end

local function show(value)
  if type(value) == "string" then
    return string.format("%q", value)
  end
  return tostring(value)
end

local function check_handler()
  local handler, failed = load("handler")
  if failed then
    return
  end
  if handler == nil then
    return report_error(
      "HANDLER_MISSING",
      "handler",
      host.plugin .. " has no handler.lua: Kong finds no plugin of that name"
    )
  end
  if type(handler) ~= "table" then
    return report_error(
      "HANDLER_INVALID",
      "handler",
      "handler.lua returns " .. (handler == true and "nothing" or "a " .. type(handler)) .. ", and must return a table"
    )
  end

  -- Reading a field may run a metamethod of the plugin, which may throw.
  local ok, priority, version = raw_xpcall(function()
    return handler.PRIORITY, handler.VERSION
  end, tostring)
  if not ok then
    return report_load_error("handler", priority)
  end
  local is_standin = doubt.is_standin(handler)
  -- Kong 3 requires PRIORITY and VERSION. For an older Kong, their absence is only a note.
  if kong_version >= 300 then
    local is_integer = type(priority) == "number"
      and priority == priority
      and math.abs(priority) ~= math.huge
      and math.floor(priority) == priority
    if not is_integer and not is_standin then
      report_error("PRIORITY_INVALID", "handler", "PRIORITY is " .. show(priority) .. ", and must be a whole number")
    elseif (type(version) ~= "string" or not parse_version(version)) and not is_standin then
      report_error(
        "HANDLER_VERSION_INVALID",
        "handler",
        "VERSION is " .. show(version) .. ', and must be like "1.2.3", with at most three parts'
      )
    end
  else
    if priority ~= nil and type(priority) ~= "number" then
      report_error("PRIORITY_INVALID", "handler", "PRIORITY is " .. show(priority) .. ", and must be a number")
    elseif priority == nil then
      report(
        "PRIORITY_MISSING",
        "handler",
        "PRIORITY is missing: it is 0, after all of Kong's own plugins; Kong 3 requires one"
      )
    end
    if type(version) ~= "string" or not parse_version(version) then
      report("VERSION_MISSING", "handler", "VERSION is " .. show(version) .. '; Kong 3 requires one like "1.2.3"')
    end
  end

  if kong_version >= 300 and not is_standin then
    for name, bundled_priority in pairs(require("kong.standin.bundled").priorities) do
      if bundled_priority == priority then
        report(
          "PRIORITY_TAKEN",
          "handler",
          "PRIORITY " .. tostring(priority) .. ' equals bundled "' .. name .. '": the names decide which runs first'
        )
      end
    end
  end

  if
    kong_version >= 203
    and implements(handler, "response")
    and (implements(handler, "header_filter") or implements(handler, "body_filter"))
  then
    report_error(
      "PHASES_CONFLICT",
      "handler",
      "it has `response` together with `header_filter` or `body_filter`, which Kong refuses"
    )
  end

  if kong_version < 300 and type(handler.is) == "function" or kong_version < 101 then
    -- Kong makes an object of the class.
    host.loading("handler")
    local is_constructed, err = raw_xpcall(function()
      local metatable = getmetatable(handler)
      if kong_version < 101 or type(metatable) == "table" and metatable.__call then
        return handler()
      end
    end, tostring)
    if not is_constructed then
      report_load_error("handler", err)
    end
  end
  host.handler(type(priority) == "number" and priority or nil, type(version) == "string" and version or nil)
end

-- Schema --------------------------------------------------------------------------------------------------------------

local MAX_LISTED = 5
local function report_errors(rule, module, before, errors)
  table.sort(errors)
  local listed = table.concat(errors, "; ", 1, math.min(#errors, MAX_LISTED))
  if #errors > MAX_LISTED then
    listed = listed .. "; and " .. (#errors - MAX_LISTED) .. " more"
  end
  if not host.kong.is_known then
    doubt.guess("the rules of this Kong")
  end
  report_error(rule, module, before .. listed)
end

-- Runs a check of a loaded definition, and returns its errors. If it throws, the linter has met its own limit.
local function run_check(module, check, ...)
  local ok, errors = raw_xpcall(check, tostring, ...)
  if ok then
    return errors
  end
  report("LOAD_UNCERTAIN", module, "the linter cannot check this definition: " .. errors)
end

local function check_entity_checks(module, schema, inherited)
  for _, sentence in ipairs(run_check(module, find_unknown_fields, schema, inherited) or {}) do
    report_error("SCHEMA_CHECK_FIELD", module, "the entity check " .. sentence)
  end
end

local function has_legacy_format(schema)
  if type(schema.fields) ~= "table" or schema.name ~= nil then
    return false
  end
  return schema.no_consumer ~= nil
    or schema.self_check ~= nil
    or next(schema.fields) == nil
    or not meta.is_array(schema.fields)
end

local function check_schema()
  local schema, failed = load("schema")
  if failed then
    return
  end
  if schema == nil then
    return report_error(
      "SCHEMA_MISSING",
      "schema",
      host.plugin .. " has no schema.lua: no configuration schema found for plugin"
    )
  end
  if type(schema) ~= "table" then
    return report_error(
      "SCHEMA_INVALID",
      "schema",
      "schema.lua returns " .. (schema == true and "nothing" or "a " .. type(schema)) .. ", and must return a table"
    )
  end
  if doubt.is_standin(schema) then
    return
  end

  host.loading("schema")
  -- A schema without a name has the old format. Kong converts it from 0.15 to 2.8.
  if kong_version < 300 and schema.name == nil then
    local errors = kong_version >= 15 and meta.legacy(schema) or {}
    if #errors > 0 then
      return report_errors("SCHEMA_INVALID", "schema", "failed converting legacy schema: ", errors)
    end
    return report(
      "SCHEMA_OLD_FORM",
      "schema",
      "the schema has the format from before Kong 1.0, which Kong 3.0 no longer accepts"
    )
  end
  if has_legacy_format(schema) then
    return report_error(
      "SCHEMA_OLD",
      "schema",
      "the schema has the format from before 1.0 (a map of fields and no name), which Kong 3.0 no longer accepts"
    )
  end

  -- Read before the check, whose own loops do not count.
  local is_complete = not doubt.has_listed_standin
  local errors = run_check("schema", meta.plugin, schema)
  if not errors then
    return
  end
  if #errors == 0 then
    check_entity_checks("schema", schema, meta.inherited)
    if is_complete then
      raw_xpcall(facts.add_schema, tostring, schema)
    end
  end
  -- Kong 1.0 only warned about errors in a new-style schema.
  if #errors > 0 then
    report_errors(kong_version == 100 and "SCHEMA_DOUBTFUL" or "SCHEMA_INVALID", "schema", "schema violation: ", errors)
  end
  if type(schema.name) == "string" and schema.name ~= host.plugin then
    report("SCHEMA_NAME", "schema", "the schema has the name " .. show(schema.name) .. ", which Kong ignores")
  end
end

-- Entities and migrations ---------------------------------------------------------------------------------------------

-- The entities of Kong and its bundled plugins, which a foreign key may name. The plugin's own are added.
local known_entities = {}
for name in
  ([[consumers routes services plugins upstreams targets certificates snis ca_certificates tags workspaces apis
  cluster_ca parameters clustering_data_planes vaults keys key_sets filter_chains consumer_groups ssl_certificates
  ssl_servers_names keyauth_credentials basicauth_credentials jwt_secrets hmacauth_credentials oauth2_credentials
  oauth2_tokens oauth2_authorization_codes acls sessions ratelimiting_metrics response_ratelimiting_metrics acme_storage
  vaults_beta]]):gmatch("%S+")
do
  known_entities[name] = true
end

-- daos.lua defines the plugin's own entities, which are tables in Kong's database.
local function check_daos()
  local daos, failed = load("daos")
  if failed or daos == nil then
    return
  end
  if doubt.is_standin(daos) then
    return
  end
  if type(daos) ~= "table" or (kong_version >= 300 and not meta.is_array(daos)) then
    return report_error(
      "DAOS_INVALID",
      "daos",
      type(daos) == "table"
          and "daos.lua returns a table with names as keys; since 3.0 Kong accepts only a list (non-array daos definition table)"
        or "daos.lua returns "
          .. (daos == true and "nothing" or "a " .. type(daos))
          .. ", and must return a list of schemas"
    )
  end
  if kong_version < 15 then
    return
  end

  -- Before Kong 3, it may return a map instead of a list. Its key `tables` is usually no entity.
  local list, is_map = {}, daos[1] == nil and next(daos) ~= nil
  for key, schema in pairs(daos) do
    local skip = is_map and (key == "tables" and not (type(schema) == "table" and schema.fields))
    if not skip and (kong_version >= 208 or not is_map or type(schema) == "table" and schema.name) then
      list[#list + 1] = schema
    end
  end
  if is_map then
    report("DAOS_OLD_FORM", "daos", "daos.lua returns a table with names as keys, which Kong 3.0 no longer accepts")
  end

  -- Register all names first, because an entity may refer to a later one.
  for _, schema in ipairs(list) do
    if type(schema) == "table" and type(schema.name) == "string" then
      known_entities[schema.name] = true
    end
  end
  for _, schema in ipairs(list) do
    local errors = run_check("daos", meta.entity, schema, known_entities)
    if not errors then
      return
    end
    if #errors == 0 then
      check_entity_checks("daos", schema, { ttl = true, ws_id = true })
    end
    local name = type(schema) == "table" and schema.name
    if #errors > 0 then
      report_errors("DAOS_INVALID", "daos", "the schema of the entity " .. tostring(name) .. " is invalid: ", errors)
    end
  end
end

-- A migration has a table for each database, with SQL in `up` and functions in `teardown` and `up_f`.
local function migration_errors(migration)
  local errors = {}
  local databases = { postgres = true }
  if kong_version < 304 then
    databases.cassandra = true
  end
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
          if part == "up_f" and kong_version < 203 then
            wanted = nil
          end
          if not wanted then
            errors[#errors + 1] = key .. "." .. tostring(part) .. ": unknown field"
          elseif type(content) ~= wanted then
            errors[#errors + 1] = key .. "." .. part .. ": expected a " .. wanted
          else
            seen = seen + 1
          end
        end
      end
    end
  end
  for name in pairs(databases) do
    if migration[name] == nil then
      errors[#errors + 1] = name .. ": required field missing"
    end
  end
  if #errors == 0 and seen == 0 then
    errors[1] = "at least one of postgres.up, postgres.teardown must be non-empty"
  end
  return errors
end

-- The module `migrations` lists the names of the steps; each step is a module below it.
local function check_migrations()
  if kong_version < 15 then
    return
  end
  local name = env.own_file(prefix .. "migrations") and "migrations"
    or env.own_file(prefix .. "migrations.init") and "migrations.init"
    or nil
  if not name then
    local old = env.own_file(prefix .. "migrations.postgres") or env.own_file(prefix .. "migrations.cassandra")
    if old then
      host.found(
        "MIGRATIONS_OLD_FORM",
        old,
        0,
        "the migrations have the format from before Kong 1.0; Kong ignores them and runs none"
      )
    end
    return
  end

  local index, failed = load(name)
  if failed or index == nil or doubt.is_standin(index) then
    return
  end
  if type(index) ~= "table" then
    return report("MIGRATIONS_INVALID", name, "the list of migrations must be a table")
  end
  for _, step in ipairs(index) do
    local module = "migrations." .. tostring(step)
    local migration, broken = load(module)
    if not broken then
      if migration == nil then
        report("MIGRATIONS_INVALID", name, "failed to load migration '" .. prefix .. module .. "': the file is missing")
      elseif type(migration) ~= "table" then
        report("MIGRATIONS_INVALID", module, "a migration must return a table")
      elseif not doubt.is_standin(migration) then
        local errors = migration_errors(migration)
        if #errors > 0 then
          report_errors(
            "MIGRATIONS_INVALID",
            module,
            "with a database Kong refuses migration " .. tostring(step) .. ": ",
            errors
          )
        end
      end
    end
  end
end

-- Admin API -----------------------------------------------------------------------------------------------------------

local function check_api()
  env.as_worker()
  for _, module in ipairs({ "api", kong_version >= 201 and "status_api" or nil }) do
    local api, failed = load(module)
    if not failed and api ~= nil and type(api) ~= "table" and api ~= true then
      report_error(
        "API_ERROR",
        module,
        module .. ".lua returns a " .. type(api) .. ", and must return a table of routes"
      )
    end
  end
end

-- All files -----------------------------------------------------------------------------------------------------------

local util = env.util

-- Calls `on_write(name, line)` for each assignment to a global in a function and the functions inside it.
-- A LuaJIT instruction has 32 bits: the opcode is the lowest 8, and the index of the name's constant the highest 16.
local function find_global_writes(proto, write_opcode, on_write)
  local info = util.funcinfo(proto)
  for pc = 1, (info.bytecodes or 1) - 1 do
    local instruction = util.funcbc(proto, pc)
    if not instruction then
      break
    end
    -- funcbc returns a signed number; adding 2^32 makes it unsigned.
    if instruction < 0 then
      instruction = instruction + 4294967296
    end
    if instruction % 256 == write_opcode then
      local name = util.funck(proto, -math.floor(instruction / 65536) - 1)
      if type(name) == "string" then
        on_write(name, util.funcinfo(proto, pc).currentline)
      end
    end
  end
  if info.children then
    for index = -1, -65536, -1 do
      local constant = util.funck(proto, index)
      if constant == nil then
        break
      end
      if type(constant) == "proto" then
        find_global_writes(constant, write_opcode, on_write)
      end
    end
  end
end

-- Finds syntax errors and assignments to globals, also in files that were not loaded.
local function check_all_files()
  host.loading("")
  -- Learn the opcode of such an assignment from a sample.
  local probe = host.compile("probe_global = 1", "=probe")
  local write_opcode
  for pc = 1, 8 do
    local instruction = util.funcbc(probe, pc)
    if not instruction then
      break
    end
    if instruction < 0 then
      instruction = instruction + 4294967296
    end
    if util.funck(probe, -math.floor(instruction / 65536) - 1) == "probe_global" then
      write_opcode = instruction % 256
    end
  end

  for _, file in ipairs(host.files) do
    local text, chunk = host.file(file)
    local compiled, err = host.compile(text, chunk)
    facts.valid_files[file] = compiled and true
    if not compiled then
      if not reported[file] then
        local _, line = parse_location(err)
        host.found("SYNTAX_ERROR_UNUSED", file, line or 0, err)
      end
    elseif write_opcode and not text:find("module%s*%(") then
      -- A file that calls `module(...)` was skipped above: its assignments go into that module.
      local listed, list, first = {}, {}, nil
      find_global_writes(compiled, write_opcode, function(name, line)
        facts.globals[name] = true
        if not listed[name] and not env.globals[name] then
          listed[name] = true
          list[#list + 1] = name
          first = math.min(first or line, line)
        end
      end)
      if #list > 0 then
        table.sort(list)
        local names = table.concat(list, ", ", 1, math.min(#list, 8)) .. (#list > 8 and ", …" or "")
        host.found(
          "GLOBAL_WRITTEN",
          file,
          first,
          (#list == 1 and "it writes the global " or "it writes the globals ")
            .. names
            .. ", which all plugins of a worker share"
        )
      end
    end
  end
end

check_handler()
check_schema()
check_daos()
check_migrations()
check_api()
if env.executed then
  report("OS_EXECUTE_LOADING", "handler", env.executed .. " is called when the plugin is loaded")
end
for _, other in ipairs(env.foreign) do
  host.foreign(other.name, other.optional)
end
check_all_files()
facts.add_globals()
env.facts = facts
