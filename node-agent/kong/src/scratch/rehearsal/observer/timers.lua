-- Attributes timers, coroutines and light threads to the call that starts them.
local calls = require "kctl.calls"
local records = require "kctl.records"

local timers = {}

-- Kong's timers wait for a tick of 0.1 s. With this delay, it leaves them to nginx, which does not.
local SHORTEST_DELAY = 0.0001

local is_observed = setmetatable({}, { __mode = "k" })

-- Returns the delay and the callback to use.
local function observe_timer(delay, callback)
  local parent = records.get_call()
  if not parent or type(callback) ~= "function" or is_observed[callback] then
    return delay, callback
  end
  local record = parent.record
  local due = delay == 0 and 1 or 0
  record.due_timers = record.due_timers + due
  local function observed(...)
    local call = calls.create(record, parent.plugin, parent.phase, parent.config)
    call.is_timer = true
    -- A timer usually works on what its handler has read.
    for need in pairs(parent.needs) do
      call.needs[need] = true
    end
    local succeeded, failure = pcall(calls.run, call, callback, ...)
    record.due_timers = record.due_timers - due
    if not succeeded then
      error(failure, 0)
    end
  end
  is_observed[observed] = true
  return delay == 0 and SHORTEST_DELAY or delay, observed
end

-- `ngx.timer` and `kong.timer` both end in these two methods.
function timers.observe_kong(scheduler)
  for _, name in ipairs { "named_at", "named_every" } do
    local set_timer = scheduler[name]
    scheduler[name] = function(self, timer_name, delay, callback, ...)
      delay, callback = observe_timer(delay, callback)
      return set_timer(self, timer_name, delay, callback, ...)
    end
  end
end

-- Kong keeps nginx's own function for the log phase of plugin servers.
function timers.observe_nginx()
  local set_timer = ngx.timer.at
  ngx.timer.at = function(delay, callback, ...)
    delay, callback = observe_timer(delay, callback)
    return set_timer(delay, callback, ...)
  end
end

local function pass_call_on(start)
  return function(body, ...)
    local call = records.get_call()
    if not call or type(body) ~= "function" then
      return start(body, ...)
    end
    return start(function(...)
      records.set_call(call)
      return body(...)
    end, ...)
  end
end

function timers.observe_threads()
  coroutine.create = pass_call_on(coroutine.create)
  coroutine.wrap = pass_call_on(coroutine.wrap)
  ngx.thread.spawn = pass_call_on(ngx.thread.spawn)
end

return timers
