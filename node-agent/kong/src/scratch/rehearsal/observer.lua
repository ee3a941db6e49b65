-- Runs inside the Kong of a rehearsal, and records what each plugin does with a request.
--
-- It is the first `kong.lua` on the Lua path, so nginx's `require "kong"` runs it before any plugin.
-- It completes the seal, loads the real Kong, and wraps the plugins' handlers.
--
-- The agent sends one request at a time. Between two of them, it sends a *control request*, whose
-- header has the instructions for the next request and whose answer is the record of the last one.
-- `observer.rs` has the other side, and defines SETUP in front of this file.

local CONTROL_VARIABLE = "http_kctl_rehearsal"
local PHASES = { "init_worker", "configure", "rewrite", "access", "response", "header_filter", "body_filter", "log" }
local IS_BACKGROUND = { load = true, init_worker = true, configure = true }
local MAY_ANSWER = { rewrite = true, access = true }
local EACCES = 13
local LANDLOCK_RESTRICT_SELF = 446
-- A timer that has not ended after so many pauses of a millisecond probably never ends.
local MAX_TIMER_PAUSES = 30
-- Kong's timers wait for a tick of 0.1 s. With this delay, it leaves them to nginx, which does not.
local SHORTEST_DELAY = 0.0001
-- A plugin may set timers without end.
local MAX_CALLS = 2000

-- Kong's command line writes to /tmp, so the limit on files can begin only here. It outlasts a
-- reload. A second one would keep the master from signalling its old worker.
if SETUP.ruleset and not io.open(SETUP.reload_mark) then
  local ffi = require "ffi"
  ffi.cdef 'long kctl_syscall(long number, long ruleset, long flags) asm("syscall");'
  assert(ffi.C.kctl_syscall(LANDLOCK_RESTRICT_SELF, SETUP.ruleset, 0) == 0, "cannot limit the access to files")
end

-- The agent appends a byte to this file for each socket that the seal refuses.
local refusals = assert(io.open(SETUP.refusals))
local function count_refusals()
  return refusals:seek("end")
end

local background = { calls = {}, due_timers = 0 }
local request = { calls = {}, due_timers = 0, skip = {} }

-- Calls ------------------------------------------------------------------------------------------

local calls_by_thread = setmetatable({}, { __mode = "k" })
local needs_by_error = {}

local function current_thread()
  return coroutine.running() or "main"
end

local function record_need(need)
  local call = calls_by_thread[current_thread()]
  if call then
    call.need = need
  end
end

local function finish_call(call, outer_call, succeeded, ...)
  calls_by_thread[current_thread()] = outer_call
  call.refusals_after = count_refusals()
  if call.has_answered and succeeded then
    call.has_answered = ngx.ctx.delayed_response ~= nil or ngx.headers_sent
  end
  if succeeded then
    return ...
  end
  call.error = tostring((...))
  if SETUP.ruleset and call.error:find("Permission denied", 1, true) then
    call.need = "files"
  end
  -- A cache may repeat an empty result, and so the error.
  call.need = call.need or needs_by_error[call.error]
  needs_by_error[call.error] = call.need
  error((...), 0)
end

-- Runs a plugin's function, and adds `call` to its record: the background or a request.
local function run_call(call, callback, ...)
  if #call.record.calls < MAX_CALLS then
    table.insert(call.record.calls, call)
  end
  call.refusals_before = count_refusals()
  local outer_call = calls_by_thread[current_thread()]
  calls_by_thread[current_thread()] = call
  return finish_call(call, outer_call, pcall(callback, ...))
end

-- A handler that answers the request never returns. Later sockets are not its own.
local function close_last_call()
  local call = request.last_call
  if call and not call.refusals_after then
    call.refusals_after = count_refusals()
  end
end

local function observe_phase(plugin, handler, phase)
  local method = handler[phase]
  return function(self, config, ...)
    -- A plugin may call another plugin's handler as a library.
    if calls_by_thread[current_thread()] then
      return method(self, config, ...)
    end
    local record = IS_BACKGROUND[phase] and background or request
    if record == request and request.skip[plugin] then
      return
    end
    -- A call counts as the answer until it has returned without one.
    local call = { record = record, plugin = plugin, phase = phase, config = config, has_answered = MAY_ANSWER[phase] }
    record.last_call = call
    return run_call(call, method, self, config, ...)
  end
end

-- Handlers may inherit from each other, so all methods are read before any is replaced.
local function observe_handlers(plugins)
  local replacements = {}
  for _, plugin in ipairs(plugins) do
    for _, phase in ipairs(PHASES) do
      if plugin.handler[phase] then
        table.insert(replacements, { plugin.handler, phase, observe_phase(plugin.name, plugin.handler, phase) })
      end
    end
  end
  for _, replacement in ipairs(replacements) do
    rawset(unpack(replacement))
  end
end

local is_observed = setmetatable({}, { __mode = "k" })

-- Attributes a timer to the call that sets it. Returns the delay and the callback to use.
local function observe_timer(delay, callback)
  local parent = calls_by_thread[current_thread()]
  if not parent or type(callback) ~= "function" or is_observed[callback] then
    return delay, callback
  end
  local record = parent.record
  local due = delay == 0 and 1 or 0
  record.due_timers = record.due_timers + due
  local function observed(...)
    local call = { record = record, plugin = parent.plugin, phase = parent.phase, config = parent.config, is_timer = true }
    local succeeded, failure = pcall(run_call, call, callback, ...)
    record.due_timers = record.due_timers - due
    if not succeeded then
      error(failure, 0)
    end
  end
  is_observed[observed] = true
  return delay == 0 and SHORTEST_DELAY or delay, observed
end

-- `ngx.timer` and `kong.timer` both end in these two methods.
local function observe_timers(timers)
  for _, name in ipairs { "named_at", "named_every" } do
    local set_timer = timers[name]
    timers[name] = function(self, timer_name, delay, callback, ...)
      delay, callback = observe_timer(delay, callback)
      return set_timer(self, timer_name, delay, callback, ...)
    end
  end
end

-- Kong keeps nginx's own function for the log phase of plugin servers.
local function observe_native_timers()
  local set_timer = ngx.timer.at
  ngx.timer.at = function(delay, callback, ...)
    delay, callback = observe_timer(delay, callback)
    return set_timer(delay, callback, ...)
  end
end

-- Records which plugins open sockets while they load.
local function observe_loading()
  local real_require = require
  local function finish(plugin, refusals_before, ...)
    if count_refusals() > refusals_before then
      table.insert(background.calls, { plugin = plugin, phase = "load", need = "network" })
    end
    return ...
  end
  _G.require = function(name)
    local plugin = tostring(name):match("^kong%.plugins%.([^.]+)%.handler$")
    if not plugin then
      return real_require(name)
    end
    return finish(plugin, count_refusals(), real_require(name))
  end
end

-- What the rehearsal lacks -----------------------------------------------------------------------

-- Gives a plugin a temporary file in place of each file that it may not write.
local function redirect_writes()
  local open = io.open
  local count = 0
  os.tmpname = function()
    count = count + 1
    local path = SETUP.temporary .. "/lua_" .. ngx.worker.pid() .. "_" .. count
    assert(open(path, "w")):close()
    return path
  end

  local substitutes = {}
  io.open = function(path, mode)
    local file, message, code = open(substitutes[path] or path, mode)
    if file then
      return file
    end
    if code == EACCES and tostring(mode):find("[wa+]") then
      substitutes[path] = os.tmpname()
      return open(substitutes[path], mode)
    end
    -- The node's Kong has another prefix and working directory, where the file may exist.
    -- Template engines also try to open the text of a template.
    local name = message:match("^([%w./_-]+): No such file")
    if name and (name:sub(1, 1) ~= "/" or name:find(ngx.config.prefix(), 1, true)) then
      record_need("files")
    end
    return nil, message, code
  end
end

-- This Kong has only a few of the gateway's entities, so an empty result proves nothing.
local function observe_database(db)
  local function check(result, ...)
    if not result or (type(result) == "table" and next(result) == nil) then
      record_need("database")
    end
    return result, ...
  end
  local function observe_strategy(strategy)
    return setmetatable({}, { __index = function(_, key)
      local member = strategy[key]
      if type(member) ~= "function" then
        -- A plugin's own queries exist only for Postgres.
        return (check(member))
      end
      return function(_, ...)
        return check(member(strategy, ...))
      end
    end })
  end
  for _, dao in pairs(db.daos) do
    dao.strategy = observe_strategy(dao.strategy)
  end
  -- The tables of plugins that this Kong does not load.
  setmetatable(db.daos, { __index = function() record_need("database") end })

  local connector = db.connector
  db.connector = setmetatable({}, { __index = function(_, key)
    record_need("database")
    return connector[key]
  end })
end

-- The client and the upstream --------------------------------------------------------------------

-- Requests arrive on a Unix socket. Plugins expect addresses and ports, and routes may demand TLS.
local function imitate_tcp()
  local plain = {
    remote_addr = "127.0.0.1", realip_remote_addr = "127.0.0.1", binary_remote_addr = "\127\0\0\1",
    remote_port = "50000", realip_remote_port = "50000", server_addr = "127.0.0.1", server_port = "8000",
  }
  local tls = setmetatable({ scheme = "https", server_port = "8443" }, { __index = plain })
  -- Kong's core would look for a real handshake.
  local handshake = { https = "on", ssl_protocol = "TLSv1.3", ssl_cipher = "TLS_AES_256_GCM_SHA384", ssl_server_name = "localhost" }
  local stub = "unix:" .. SETUP.upstream

  local variables = getmetatable(ngx.var)
  local read = variables.__index
  variables.__index = function(self, name)
    if request.is_https and handshake[name] and calls_by_thread[current_thread()] then
      return handshake[name]
    end
    local value = (request.is_https and tls or plain)[name] or read(self, name)
    return value == stub and "127.0.0.1:80" or value
  end
end

-- Sends every request to the stub, whichever upstream its service or a plugin has chosen.
local function redirect_upstreams()
  local balancer = require "kong.runloop.balancer"
  balancer.get_upstream_by_name = function(name)
    return { name = name }
  end
  balancer.execute = function(target)
    target.port = target.port or 80
    request.address = request.address or string.format("%s://%s:%s", target.scheme, target.host, target.port)
    target.hostname = target.host
    target.ip = "unix:" .. SETUP.upstream
    target.scheme = "http"
    ngx.var.upstream_scheme = "http"
    return true
  end
end

-- Control requests -------------------------------------------------------------------------------

-- JSON would encode an empty list as an object.
local function unless_empty(list)
  return list[1] and list or nil
end

local function collect_texts(value, texts, seen)
  if type(value) == "string" then
    table.insert(texts, value)
  elseif type(value) == "table" and not seen[value] then
    seen[value] = true
    for _, inner in pairs(value) do
      collect_texts(inner, texts, seen)
    end
  end
  return texts
end

local function describe_calls(record)
  for _ = 1, MAX_TIMER_PAUSES do
    if record.due_timers <= 0 then
      break
    end
    ngx.sleep(0.001)
  end

  local calls = {}
  for index, call in ipairs(record.calls) do
    local was_refused = call.refusals_before and (call.refusals_after or count_refusals()) > call.refusals_before
    calls[index] = {
      plugin = call.plugin, phase = call.phase, is_timer = call.is_timer, has_answered = call.has_answered,
      error = call.error, secrets = call.error and unless_empty(collect_texts(call.config, {}, {})),
      need = was_refused and "network" or call.need,
    }
  end
  return unless_empty(calls)
end

local function describe_plugins()
  local plugins = {}
  for index, plugin in ipairs(kong.db.plugins:get_handlers()) do
    plugins[index] = { name = plugin.name, version = tostring(plugin.handler.VERSION or "") }
  end
  return plugins
end

local function answer_control_request(text)
  local cjson = require "cjson"
  local instructions = cjson.decode(text)
  local trace = { worker = ngx.worker.pid(), route_id = request.route_id, address = request.address }
  if instructions.wants_background then
    -- Kong's own first timers connect to the plugin servers.
    ngx.sleep(0.005)
    trace.calls = describe_calls(background)
    trace.plugins = describe_plugins()
  else
    trace.calls = describe_calls(request)
  end

  request = { calls = {}, due_timers = 0, skip = {}, is_https = instructions.is_https, consumer_id = instructions.consumer_id }
  for _, plugin in ipairs(instructions.skip) do
    request.skip[plugin] = true
  end
  ngx.print(cjson.encode(trace))
  return ngx.exit(200)
end

-- Kong's entry points ----------------------------------------------------------------------------

if SETUP.ruleset then
  redirect_writes()
end
observe_native_timers()
observe_loading()

local Kong = require "kong.init"
local Observed = setmetatable({}, { __index = Kong })

function Observed.init()
  -- They would outlast a reload.
  for _, dictionary in pairs(ngx.shared) do
    dictionary:flush_all()
  end
  observe_timers(_G.timerng)
  Kong.init()
  observe_handlers(kong.db.plugins:get_handlers())
  observe_database(kong.db)
  imitate_tcp()
  redirect_upstreams()
end

function Observed.rewrite()
  local instructions = ngx.var[CONTROL_VARIABLE]
  if instructions then
    return answer_control_request(instructions)
  end
  Kong.rewrite()
  if request.consumer_id then
    ngx.ctx.authenticated_consumer = kong.db.consumers:select({ id = request.consumer_id })
  end
end

for _, phase in ipairs { "header_filter", "body_filter", "log" } do
  Observed[phase] = function()
    if ngx.var[CONTROL_VARIABLE] then
      return
    end
    close_last_call()
    local route = ngx.ctx.route
    request.route_id = route and route.id or request.route_id
    return Kong[phase]()
  end
end

return Observed
