-- Runs inside the Kong of a rehearsal, and records what each plugin does with a request.
--
-- It is the first `kong.lua` on the Lua path, so nginx's `require "kong"` runs it before any plugin.
-- It completes the seal, loads the real Kong, and wraps the plugins' handlers.
--
-- The agent sends one request at a time. Between two of them, it sends a *control request*, whose
-- header has the instructions for the next request and whose answer is the record of the last one.
--
-- This file connects the parts in `observer/` to Kong's entry points. `observer/source.rs` puts them
-- and the table SETUP in front of it.

local CONTROL_VARIABLE = "http_kctl_rehearsal"
local LANDLOCK_RESTRICT_SELF = 446

-- Kong's command line writes to /tmp, so the limit on files can begin only here. It outlasts a
-- reload. A second one would keep the master from signalling its old worker.
if SETUP.ruleset and not io.open(SETUP.reload_mark) then
  local ffi = require "ffi"
  ffi.cdef 'long kctl_syscall(long number, long ruleset, long flags) asm("syscall");'
  assert(ffi.C.kctl_syscall(LANDLOCK_RESTRICT_SELF, SETUP.ruleset, 0) == 0, "cannot limit the access to files")
end

local clock = require "kctl.clock"
local connection = require "kctl.connection"
local context = require "kctl.context"
local control = require "kctl.control"
local database = require "kctl.database"
local dictionaries = require "kctl.dictionaries"
local environment = require "kctl.environment"
local files = require "kctl.files"
local handlers = require "kctl.handlers"
local json = require "kctl.json"
local loading = require "kctl.loading"
local outputs = require "kctl.outputs"
local records = require "kctl.records"
local request = require "kctl.request"
local response = require "kctl.response"
local services = require "kctl.services"
local settings = require "kctl.settings"
local sources = require "kctl.sources"
local spy = require "kctl.spy"
local startup = require "kctl.startup"
local timers = require "kctl.timers"

local is_pdk_observed = false

-- Kong builds the PDK and loads the plugins in one step, and plugins keep its functions in locals.
local function observe_pdk()
  local pdk = rawget(_G, "kong")
  if is_pdk_observed or not (pdk and pdk.request) then
    return
  end
  is_pdk_observed = true
  startup.resume_compiler()
  for _, part in ipairs { connection, context, environment, request, response, settings } do
    part.observe_pdk()
  end
  timers.observe_queues()
  spy.hide_metatables()
end

local function note_variable(value, _, name)
  if type(name) == "string" then
    connection.note_variable(name)
    request.note_variable(name)
    response.note_variable(name, value)
  end
end

-- Libraries keep these functions in locals too, so they are wrapped before Kong loads any.
sources.read()
if SETUP.ruleset then
  files.observe()
  services.redirect_luasocket()
end
services.observe_cosockets()
clock.observe()
dictionaries.observe()
outputs.observe_log()
environment.observe_getenv()
json.observe()
request.observe_nginx()
response.observe_nginx()
timers.observe_nginx()
timers.observe_threads()
loading.observe(observe_pdk)

startup.pause_compiler()
local Kong = require "kong.init"
startup.shrink_caches()
local Observed = setmetatable({}, { __index = Kong })

function Observed.init()
  -- They would outlast a reload.
  for _, dictionary in pairs(ngx.shared) do
    dictionary:flush_all()
  end
  timers.observe_kong(_G.timerng)
  Kong.init()
  observe_pdk()
  handlers.observe(kong.db.plugins:get_handlers())
  database.observe(kong.db)
  connection.redirect_upstreams()
  -- Kong's `init` has replaced the function that reads variables.
  connection.imitate_tcp()
  spy.after(getmetatable(ngx.var), "__index", note_variable)
end

function Observed.init_worker()
  -- OpenResty's function replaces itself at its first call in a worker.
  os.getenv("PATH")
  environment.observe_getenv()
  return Kong.init_worker()
end

function Observed.rewrite()
  -- nginx reuses coroutines.
  records.set_call(nil)
  local order = ngx.var[CONTROL_VARIABLE]
  if order then
    return control.answer(order)
  end
  Kong.rewrite()
  local consumer_id = records.request.instructions.consumer_id
  if consumer_id then
    ngx.ctx.authenticated_consumer = kong.db.consumers:select({ id = consumer_id })
  end
end

for _, phase in ipairs { "header_filter", "body_filter", "log" } do
  Observed[phase] = function()
    if ngx.var[CONTROL_VARIABLE] then
      return
    end
    handlers.close_last_call()
    local record = records.request
    local route = ngx.ctx.route
    record.route_id = route and route.id or record.route_id
    record.awaits_log = phase == "body_filter"
    return Kong[phase]()
  end
end

return Observed
