-- Runs in a worker the plugins that the master has loaded: the iterator over configured plugins, and the phases.
local host = require "kong.standin.host"
local request = require "kong.standin.request"
local dao = require "kong.standin.dao"
local db = require "kong.standin.db"
local modules = require "kong.standin.modules"
local pdk = require "kong.standin.pdk"
local version_of = require("kong.standin.version").clean

local M = {}

local state = { handlers = {}, names = {}, iterator = {} }

function M.setup_pdk(config)
  _G.kong = pdk.new(config.kong)
  package.loaded["kong.globalpatches"] = true
end

-- Whether Kong calls plugin `a` before plugin `b`.
local function runs_before(a, b)
  if a.handler.PRIORITY == b.handler.PRIORITY then return a.name > b.name end
  return (a.handler.PRIORITY or 0) > (b.handler.PRIORITY or 0)
end

local function get_handlers()
  local plugins = {}
  for name, handler in pairs(state.handlers) do table.insert(plugins, { name = name, handler = handler }) end
  table.sort(plugins, runs_before)
  return plugins
end

function M.setup_db()
  _G.kong.db = db.new(_G.kong.configuration.database)
  _G.kong.db.plugins.get_handlers = get_handlers
  _G.kong.db.plugins.schema = { transform = function(_, row, sent) return dao.transform(row, sent) end }
end

function M.setup_plugins(loader, names)
  state.handlers, state.names = loader.handlers, names
  dao.load(loader.schemas)
  for _, kind in ipairs(loader.entity_kinds) do db.add_dao(_G.kong.db, kind) end
end

-- Name, version and priority of every loaded plugin, in the order of `plugins`.
function M.available()
  local out = {}
  for _, name in ipairs(state.names) do
    local handler = state.handlers[name]
    if handler then
      out[#out + 1] = { name = name, version = handler.VERSION and version_of(tostring(handler.VERSION)), priority = handler.PRIORITY or 0 }
    end
  end
  return out
end

-- The path searcher of a worker: it does not find files that only root can read.
local function search_as_worker(name)
  local tried = {}
  local relative = name:gsub("%.", "/")
  for template in package.path:gmatch("[^;]+") do
    local file = template:gsub("%?", (relative:gsub("%%", "%%%%")))
    if host.readable_by_workers(file) then
      local chunk, err = loadfile(file)
      if not chunk then
        error("error loading module '" .. name .. "' from file '" .. file .. "':\n\t" .. err, 0)
      end
      return chunk
    end
    tried[#tried + 1] = "\n\tno file '" .. file .. "'"
  end
  return table.concat(tried)
end

-- Starts a worker: completes `kong`, then runs every plugin's init_worker. Returns the error, or nil.
function M.init_worker()
  local kong = _G.kong
  package.loaders[3] = search_as_worker
  kong.timer = _G.timerng
  local cached = {}
  local cache = {
    get = function(_, key, _, callback, ...)
      if cached[key] == nil and callback then
        local value, err = callback(...)
        if err then return nil, "failed to get from node cache: " .. tostring(err) end
        cached[key] = value
      end
      return cached[key]
    end,
    get_bulk = function() return {} end,
    invalidate = function(_, key) cached[key] = nil end, invalidate_local = function(_, key) cached[key] = nil end,
    purge = function() cached = {} end, safe_set = function(_, key, value) cached[key] = value return true end,
    probe = function(_, key) return nil, nil, cached[key] end,
    cache_key = function(_, ...) return table.concat({ ... }, ":") end,
  }
  kong.cache, kong.core_cache = cache, cache
  kong.worker_events = { register = function() end, post = function() return true end, subscribe = function() end,
    publish = function() return true end, poll = function() return true end }
  kong.cluster_events = { subscribe = function() return true end, broadcast = function() return true end }
  kong.dns = { toip = function(name) return name end }
  require("kong.standin.ages").sort(state.handlers)
  local failed
  for _, name in ipairs(state.names) do
    local handler = state.handlers[name]
    if handler and type(handler.init_worker) == "function" then
      local kongs_log = kong.log
      kong.log = pdk.logger(name)
      local ok, err = pcall(handler.init_worker, handler)
      kong.log = kongs_log
      if not ok and not failed then
        failed = 'failed to execute the "init_worker" handler for plugin "' .. name .. '": ' .. tostring(err)
      end
    end
  end
  return failed
end

-- Replaces the plugins iterator by one over `rows`, the rows of the datastore's plugins table.
function M.build_iterator(rows)
  local entries, used = {}, {}
  for _, row in ipairs(dao.read_all("plugins", rows)) do
    local handler = state.handlers[row.name]
    if handler and row.enabled ~= false then
      local config = db.without_nulls(type(row.config) == "table" and row.config or {})
      config.__plugin_id = row.id
      used[row.name] = true
      entries[#entries + 1] = { name = row.name, handler = handler, config = config, id = row.id,
        route = type(row.route) == "table" and row.route.id or nil,
        service = type(row.service) == "table" and row.service.id or nil,
        consumer = type(row.consumer) == "table" and row.consumer.id or nil }
    end
  end
  table.sort(entries, function(a, b)
    if a.name ~= b.name then return runs_before(a, b) end
    return a.id < b.id
  end)
  state.iterator = entries
  local configs = {}
  for _, entry in ipairs(entries) do
    configs[entry.name] = configs[entry.name] or {}
    table.insert(configs[entry.name], entry.config)
  end
  for _, name in ipairs(state.names) do
    local handler = state.handlers[name]
    if handler and type(handler.configure) == "function" then
      local ok, err = pcall(handler.configure, handler, configs[name])
      if not ok then
        host.log("error", "[kong] plugins_iterator.lua:515 failed to execute plugin '" .. name .. ":configure ("
          .. tostring(err) .. "), context: ngx.timer")
      end
    end
  end
end

local function traced(err)
  return debug.traceback(tostring(err), 2) .. ""
end

-- Runs a phase that Kong does not guard, so that nginx logs its error with a stack.
local function unguarded(r, entry, method)
  local ok, err = xpcall(method, traced, entry.handler, entry.config)
  if not ok then
    local how = r.phase == "response" and "lua entry thread aborted: runtime error: "
      or "failed to run " .. r.phase .. "_by_lua*: "
    host.log("error", "*5 " .. how .. err .. host.request_tail(r))
  end
end

-- The most specific entry of each plugin for the request.
local function in_scope(r)
  local best, order = {}, {}
  local consumer = r.ctx.authenticated_consumer
  for _, entry in ipairs(r.iterator) do
    local fits = (not entry.route or (r.route and entry.route == r.route.id))
      and (not entry.service or (r.service and entry.service == r.service.id))
      and (not entry.consumer or (consumer and entry.consumer == consumer.id))
    if fits then
      local weight = (entry.consumer and 4 or 0) + (entry.route and 2 or 0) + (entry.service and 1 or 0)
      if not best[entry.name] then order[#order + 1] = entry.name end
      if not best[entry.name] or weight > best[entry.name].weight then
        best[entry.name] = { entry = entry, weight = weight }
      end
    end
  end
  local position = 0
  return function()
    position = position + 1
    local name = order[position]
    return name and best[name].entry
  end
end

-- A request as the phases see it; `raw` carries what the server read.
function M.new_request(raw)
  raw.ctx, raw.shared, raw.vars, raw.plugin_ctxs = {}, {}, {}, {}
  raw.plugin_ctx, raw.resp_headers = {}, {}
  raw.upstream = { headers = {}, cleared = {} }
  raw.iterator = state.iterator
  return raw
end

local function enter(r, entry)
  request.current = r
  r.plugin_ctxs[entry.name] = r.plugin_ctxs[entry.name] or {}
  r.plugin_ctx, r.plugin_id, r.plugin_name = r.plugin_ctxs[entry.name], entry.id, entry.name
end

local function wants(entry, phase)
  local method = entry.handler[phase]
  return type(method) == "function" and method or nil
end

-- Kong's side of each phase ----------------------------------------------------------------------

-- These become the functions of the global `Kong`. They work on the current request.
M.phases = {}

-- Calls the plugins in a phase in which they may answer.
local function run_until_answered(r)
  local done = {}
  repeat
    -- A plugin that finds the consumer brings that consumer's configurations into scope.
    local consumer = r.ctx.authenticated_consumer
    for entry in in_scope(r) do
      local method = not done[entry.name] and wants(entry, r.phase)
      done[entry.name] = true
      if method then
        enter(r, entry)
        local ok, err = pcall(method, entry.handler, entry.config)
        if not ok then
          host.log("error", "*5 [kong] init.lua:406 [" .. entry.name .. "] " .. tostring(err) .. host.request_tail(r))
          r.status, r.response_body, r.internal_error = 500, nil, true
        end
        if not ok or ngx.headers_sent then r.exited = true return end
        if r.ctx.authenticated_consumer ~= consumer then break end
      end
    end
  until r.ctx.authenticated_consumer == consumer
end

function M.phases.rewrite()
  local r = request.get()
  -- Kong knows the connection only through nginx's variables.
  r.scheme = ngx.var.scheme
  r.port = tonumber(ngx.var.server_port)
  r.client_ip = ngx.var.remote_addr
  r.client_port = tonumber(ngx.var.remote_port)
  run_until_answered(r)
end

-- Answers a plain request for a route that accepts only HTTPS.
local function enforce_https(r)
  local accepts = {}
  for _, protocol in ipairs(r.route.protocols or {}) do accepts[protocol] = true end
  if r.scheme == "https" or accepts.http or not accepts.https then return end
  local status = r.route.https_redirect_status_code or 426
  if status == 426 then return kong.response.error(status, "Please use HTTPS protocol") end
  return kong.response.exit(status, nil, { Location = "https://" .. r.host .. ngx.var.request_uri })
end

local function balance(r)
  local target = {
    scheme = r.upstream.scheme or r.service.protocol,
    host = r.upstream.host or r.service.host,
    port = r.upstream.port or r.service.port,
  }
  require("kong.runloop.balancer").execute(target, r.ctx)
  r.upstream.ip = target.ip
end

-- Without a route or a service, the proxy answers with an error afterwards.
function M.phases.access()
  local r = request.get()
  if not r.matched_route then return end
  r.route = db.without_nulls(r.matched_route)
  r.service = db.without_nulls(r.matched_service)
  r.ctx.route, r.ctx.service = r.route, r.service
  enforce_https(r)
  run_until_answered(r)
  if r.service and not r.exited then balance(r) end
end

function M.phases.header_filter()
  local r = request.get()
  for entry in in_scope(r) do
    local method = wants(entry, "header_filter")
    if method then
      enter(r, entry)
      local ok, err = xpcall(method, traced, entry.handler, entry.config)
      if not ok then r.header_filter_error = tostring(err) return end
    end
  end
end

for _, phase in ipairs { "response", "body_filter", "log" } do
  M.phases[phase] = function()
    local r = request.get()
    for entry in in_scope(r) do
      local method = wants(entry, phase)
      if method then
        enter(r, entry)
        unguarded(r, entry, method)
      end
      -- nginx shows a chunk that a plugin has dropped as empty.
      if r.arg then r.arg[1] = r.arg[1] or "" end
    end
  end
end

-- nginx's side of each phase, which the proxy calls ----------------------------------------------

-- Like nginx, it calls the global `Kong`, which is whatever `require "kong"` has returned.
local function run_phase(r, phase)
  request.current = r
  r.phase = phase
  r.can_yield = phase == "rewrite" or phase == "access"
  _G.Kong[phase]()
  request.current = nil
end

-- rewrite and access; runs in a coroutine that yields "sleep" and "exit".
function M.access(r)
  run_phase(r, "rewrite")
  if not r.exited then run_phase(r, "access") end
end

-- An error here breaks the connection, as in nginx. Returns the error.
function M.header_filter(r)
  run_phase(r, "header_filter")
  return r.header_filter_error
end

function M.needs_body(r)
  for entry in in_scope(r) do
    if wants(entry, "body_filter") or wants(entry, "response") then return true end
  end
  -- A plugin may have replaced the whole answer in header_filter.
  return r.exited == true
end

-- response and body_filter over a whole body; returns the body to send.
function M.body_filter(r, body)
  r.response_body = r.response_body or body
  if not (r.exited or r.failed) then run_phase(r, "response") end
  r.arg = { r.response_body, true }
  run_phase(r, "body_filter")
  body = r.arg[1]
  r.arg = nil
  return body
end

function M.log(r)
  run_phase(r, "log")
  if r.body_file then os.remove(r.body_file) end
end

-- The Admin API ----------------------------------------------------------------------------------

-- Loads the Admin API routes of plugins (`api.lua`). Throws errors, as Kong does when it loads `kong.api`.
function M.load_api()
  local load_module_if_exists = require("kong.tools.module").load_module_if_exists
  local routes = {}
  for _, name in ipairs(state.names) do
    local ok, api
    if not modules.is_imitated(name) then ok, api = load_module_if_exists("kong.plugins." .. name .. ".api") end
    if ok and type(api) == "table" then
      for path, methods in pairs(api) do routes[path] = methods end
    else
      host.log("debug", "[lua] init.lua:120: No API endpoints loaded for plugin: " .. name)
    end
  end
  state.api = routes
end

-- Runs a plugin's Admin API route for the request `r`. Returns false if no plugin has such a route.
function M.api(r)
  local methods = state.api[r.path]
  if not methods then return false end
  local method = type(methods) == "function" and methods or methods.GET and methods[r.method] or methods[r.method]
  if type(methods) == "table" and methods.methods then method = methods.methods[r.method] end
  request.current, r.phase, r.can_yield = r, "admin_api", true
  if not method then kong.response.exit(405, { message = "Method not allowed" }) end
  local result = method({ params = ngx.decode_args(r.query), req = { method = r.method } }, kong.db, {})
  if type(result) == "table" and result.status then kong.response.exit(result.status, result.json or result[1]) end
  return true
end

return M
