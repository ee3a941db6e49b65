-- Answers the agent's control requests. `observer.rs` has the other side.
local cache = require "kctl.cache"
local calls = require "kctl.calls"
local clock = require "kctl.clock"
local dictionaries = require "kctl.dictionaries"
local lines = require "kctl.lines"
local outputs = require "kctl.outputs"
local records = require "kctl.records"
local schemas = require "kctl.schemas"
local sources = require "kctl.sources"
local timers = require "kctl.timers"
-- Plugins may change the settings of the shared instance.
local cjson = require("cjson").new()

local control = {}

local PAUSE_SECONDS = 0.001
-- A timer that neither ends nor sleeps within so many pauses probably never ends.
local MAX_TIMER_PAUSES = 256
-- If each request sets such a timer, the pauses add up. So they get fewer, down to this number.
local MIN_TIMER_PAUSES = 4
-- nginx runs the phase `log` of an early answer only when it has the whole request.
local MAX_LOG_PAUSES = 200
-- Kong's own first timers connect to the plugin servers.
local START_SECONDS = 0.005
-- A priority may be infinite, which JSON cannot express.
local MAX_PRIORITY = 2 ^ 31

local timer_pauses = MAX_TIMER_PAUSES
local has_started = false

local function wait_until(is_done, max_pauses)
  for _ = 1, max_pauses do
    if is_done() then
      return true
    end
    ngx.sleep(PAUSE_SECONDS)
  end
  return is_done()
end

local function wait_for_timers(record)
  if not wait_until(function() return not next(record.due_timers) end, timer_pauses) then
    record.due_timers = {}
    timer_pauses = math.max(timer_pauses / 2, MIN_TIMER_PAUSES)
  end
end

-- Runs the timers that wait, and their retries. The counters of rate limits then begin anew.
local function pass_time(record)
  local has_started_timers = timers.start_pending(record, true)
  while has_started_timers do
    wait_for_timers(record)
    has_started_timers = timers.start_pending(record, false)
  end
  dictionaries.expire("incr")
end

local function describe_record(record)
  wait_until(function() return not record.awaits_log end, MAX_LOG_PAUSES)
  wait_for_timers(record)
  if record.instructions.runs_timers and record.last_call then
    pass_time(record)
  end
  if timers.are_pending() then
    table.insert(record.inputs, { kind = "timers" })
  end
  lines.reset()
  return {
    worker = ngx.worker.pid(), route_id = record.route_id, address = record.address,
    calls = calls.describe(record), inputs = records.unless_empty(record.inputs), lines = lines.describe(record),
    outputs = outputs.describe(record), waited_seconds = record.waited_seconds,
  }
end

local function describe_plugin(plugin)
  local priority = math.floor(tonumber(plugin.handler.PRIORITY) or 0)
  return {
    name = plugin.name, version = tostring(plugin.handler.VERSION or ""),
    priority = math.max(-MAX_PRIORITY, math.min(priority, MAX_PRIORITY)),
    defaults = SETUP.measured[plugin.name] and schemas.list_defaults(plugin.name),
  }
end

local function describe_background(wants_sources)
  if not has_started then
    has_started = true
    ngx.sleep(START_SECONDS)
  end
  local trace = describe_record(records.background)
  local plugins = {}
  for index, plugin in ipairs(kong.db.plugins:get_handlers()) do
    plugins[index] = describe_plugin(plugin)
  end
  trace.plugins = records.unless_empty(plugins)
  trace.sources = wants_sources and sources.describe() or nil
  return trace
end

local function turn(instructions)
  local last = records.request
  local trace = describe_record(last)
  local upcoming = records.create(instructions)
  records.request = upcoming
  cache.turn(last, upcoming)
  if instructions.series ~= last.instructions.series then
    dictionaries.expire()
    clock.set_stopped(instructions.series ~= nil)
  end
  -- What earlier requests have left for the timers is no output of this one.
  if instructions.runs_timers and not last.instructions.runs_timers then
    upcoming.is_muted = true
    pass_time(upcoming)
    upcoming.is_muted = false
  end
  return trace
end

function control.answer(text)
  local order = cjson.decode(text)
  local trace = order.kind == "turn" and turn(order.instructions) or describe_background(order.wants_sources)
  local body = cjson.encode(trace)
  ngx.header["Content-Length"] = #body
  ngx.print(body)
  return ngx.exit(200)
end

return control
