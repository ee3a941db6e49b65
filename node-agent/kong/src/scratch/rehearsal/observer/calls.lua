-- Runs a plugin's function as a *call*, and records its error and the sockets that it was denied.
local lines = require "kctl.lines"
local outputs = require "kctl.outputs"
local records = require "kctl.records"

local calls = {}

-- A plugin may set timers without end.
local MAX_CALLS = 2000
-- A cache may repeat the result that came of these needs, and so the error.
local CACHED_NEEDS = { "network", "service", "database", "files", "variable" }

local needs_by_error = {}

-- The agent appends a byte to this file for each socket that the seal refuses.
local refusals = assert(io.open(SETUP.refusals))

-- Later sockets are not this call's own.
function calls.stop_counting(call)
  if call.refusals_before and refusals:seek("end") > call.refusals_before then
    call.needs.network = true
  end
  call.refusals_before = nil
end

local function record_error(call, message)
  call.error = message
  if SETUP.ruleset and message:find("Permission denied", 1, true) then
    call.needs.files = true
  end
  local earlier = needs_by_error[message] or {}
  for _, need in ipairs(CACHED_NEEDS) do
    call.needs[need] = call.needs[need] or earlier[need]
  end
  needs_by_error[message] = call.needs
end

local function finish(call, outer_call, succeeded, ...)
  lines.stop(call)
  if not succeeded and not call.timer and call.record ~= records.background then
    -- Kong logs it. If both releases throw, only that line tells them apart.
    outputs.add("log", "[error] " .. tostring((...)):match("^[^\n]*"))
  end
  records.set_call(outer_call)
  calls.stop_counting(call)
  if not succeeded then
    record_error(call, tostring((...)))
    error((...), 0)
  end
  if call.has_answered then
    call.has_answered = ngx.ctx.delayed_response ~= nil or ngx.headers_sent
  end
  return ...
end

-- A timer that never ends serves one record after the other.
function calls.move(call, record)
  call.record = record
  if #record.calls < MAX_CALLS then
    table.insert(record.calls, call)
  end
end

function calls.create(record, plugin, phase, config)
  local call = { plugin = plugin, phase = phase, config = config, needs = {} }
  calls.move(call, record)
  return call
end

local function pass_on(succeeded, ...)
  if not succeeded then
    local call = records.get_call()
    -- An error is one way to ask for a retry.
    if call and not (call.needs.service or call.needs.network) then
      record_error(call, tostring((...)))
    end
    error((...), 0)
  end
  return ...
end

-- Counts an error of `callback` for the present call, even if Kong catches it.
function calls.run_inside(callback, ...)
  return pass_on(pcall(callback, ...))
end

function calls.measure(call)
  if SETUP.measured[call.plugin] then
    lines.start(call)
  end
end

function calls.run(call, callback, ...)
  call.refusals_before = refusals:seek("end")
  call.thread = coroutine.running()
  local outer_call = records.get_call()
  records.set_call(call)
  calls.measure(call)
  return finish(call, outer_call, pcall(callback, ...))
end

function calls.describe(record)
  local descriptions = {}
  for _, call in ipairs(record.calls) do
    calls.stop_counting(call)
    -- Kong's start reports the errors of loading.
    local message = call.phase ~= "load" and call.error or nil
    local is_quoted = message or call.has_output
    if call.phase ~= "load" or next(call.needs) then
      table.insert(descriptions, {
        plugin = call.plugin, phase = call.phase, is_timer = call.timer ~= nil, has_answered = call.has_answered,
        error = message, secrets = is_quoted and records.unless_empty(records.list_config_texts(call)),
        absent_consumer = call.absent_consumer,
        needs = records.unless_empty(records.sort_keys(call.needs)),
      })
    end
  end
  return records.unless_empty(descriptions)
end

return calls
