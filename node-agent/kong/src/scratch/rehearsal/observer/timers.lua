-- Attributes timers, coroutines and light threads to the call that starts them, and runs timers early.
--
-- A timer is *due* if the record of its request waits for it. It is *pending* while it waits for its
-- time. A pending timer that runs at its real time is *late*: chance decides which request it meets.
local calls = require "kctl.calls"
local records = require "kctl.records"

local timers = {}

-- Kong's timers wait for a tick of 0.1 s. With this delay, it leaves them to nginx, which does not.
local SHORTEST_DELAY = 0.0001
-- How many waits and delays the timers of one request may skip in a row. Some retry for ever.
local MAX_SKIPS = 12
local MAX_PENDING = 100

local is_observed = setmetatable({}, { __mode = "k" })
local set_nginx_timer = ngx.timer.at
-- Each has a `delay`, and a function `start` that makes it run for a record.
local pending = {}

local function add_pending(timer)
  if #pending < MAX_PENDING and SETUP.tested[timer.parent.plugin] then
    timer.is_pending = true
    table.insert(pending, timer)
  end
end

local function remove_pending(timer)
  timer.is_pending = false
  for index, other in ipairs(pending) do
    if other == timer then
      return table.remove(pending, index)
    end
  end
end

function timers.are_pending()
  return pending[1] ~= nil
end

-- At its real time, the timer would take away what the present request is about to flush.
local function must_stay_pending(timer)
  local request = records.request
  return timer.is_pending and request.instructions.runs_timers and timer.parent.record ~= request
end

-- Starts the pending timers, the soonest first, and returns whether there was one. Those that may
-- never end start only if `includes_endless`.
function timers.start_pending(record, includes_endless)
  local chosen = {}
  for index, timer in ipairs(pending) do
    timer.order = index
    if includes_endless or (timer.skips > 0 and not timer.repeats) then
      table.insert(chosen, timer)
    end
  end
  table.sort(chosen, function(one, other)
    return one.delay < other.delay or (one.delay == other.delay and one.order < other.order)
  end)
  for _, timer in ipairs(chosen) do
    if not timer.repeats then
      remove_pending(timer)
    end
    timer.start(record)
  end
  return chosen[1] ~= nil
end

-- Makes the sleeping `call` of a timer pending. Returns a function that tells it when to wake up.
function timers.suspend(call, seconds)
  local timer = call.timer
  local sleeper = { parent = call, delay = seconds, skips = 0 }
  function sleeper.start(record)
    sleeper.is_started = true
    timer.skipped_seconds = timer.skipped_seconds + seconds
    record.due_timers[timer] = true
    calls.move(call, record)
  end
  call.record.due_timers[timer] = nil
  add_pending(sleeper)
  return function(is_time)
    if not sleeper.is_started and (not is_time or must_stay_pending(sleeper)) then
      return false
    end
    remove_pending(sleeper)
    call.is_late = not sleeper.is_started
    calls.measure(call)
    return true
  end
end

local function run(timer, record, is_late, ...)
  local parent = timer.parent
  local call = calls.create(record, parent.plugin, parent.phase, parent.config)
  call.timer = timer
  call.is_late = is_late
  -- A timer usually works on what its handler has read.
  for need in pairs(parent.needs) do
    call.needs[need] = true
  end
  local succeeded, failure = pcall(calls.run, call, timer.callback, ...)
  call.record.due_timers[timer] = nil
  if not succeeded then
    error(failure, 0)
  end
end

local function create_timer(parent, delay, callback)
  local timer = { parent = parent, delay = delay, callback = callback, skips = 0, skipped_seconds = 0 }
  if parent.timer then
    timer.skips = parent.timer.skips - 1
    timer.skipped_seconds = parent.timer.skipped_seconds
  elseif parent.record ~= records.background then
    timer.skips = MAX_SKIPS
  end
  return timer
end

local function make_pending(timer, ...)
  local arguments = { count = select("#", ...), ... }
  function timer.start(record)
    timer.has_run = not timer.repeats
    timer.skipped_seconds = timer.skipped_seconds + timer.delay
    record.due_timers[timer] = true
    set_nginx_timer(0, function()
      run(timer, record, false, false, unpack(arguments, 1, arguments.count))
    end)
  end
  add_pending(timer)
end

-- Returns the delay and the callback to use, and the timer if it belongs to a call.
local function observe_timer(repeats, delay, callback, ...)
  local parent = records.get_call()
  if not parent or type(callback) ~= "function" or type(delay) ~= "number" or delay < 0 or is_observed[callback] then
    return delay, callback
  end
  local record = parent.record
  local timer = create_timer(parent, delay, callback)
  timer.repeats = repeats
  if delay == 0 then
    record.due_timers[timer] = true
  else
    make_pending(timer, ...)
  end
  local function observed(...)
    if timer.has_run or must_stay_pending(timer) then
      return
    end
    if not repeats then
      remove_pending(timer)
    end
    local is_awaited = delay == 0 or record.instructions.runs_timers
    return run(timer, record, parent.is_late or not is_awaited, ...)
  end
  is_observed[observed] = true
  return delay == 0 and SHORTEST_DELAY or delay, observed, timer
end

-- `ngx.timer` and `kong.timer` both end in these methods.
function timers.observe_kong(scheduler)
  local timers_by_name = setmetatable({}, { __mode = "v" })
  for method, repeats in pairs { named_at = false, named_every = true } do
    local set_timer = scheduler[method]
    scheduler[method] = function(self, name, ...)
      local delay, callback, timer = observe_timer(repeats, ...)
      if not timer then
        return set_timer(self, name, ...)
      end
      -- The scheduler must see the real time.
      records.set_call(nil)
      local given_name, failure = set_timer(self, name, delay, callback, select(3, ...))
      records.set_call(timer.parent)
      if given_name then
        timers_by_name[given_name] = timer
      else
        remove_pending(timer)
      end
      return given_name, failure
    end
  end
  local cancel = scheduler.cancel
  scheduler.cancel = function(self, name)
    remove_pending(timers_by_name[name] or {})
    return cancel(self, name)
  end
end

-- Kong keeps nginx's own function for the log phase of plugin servers.
function timers.observe_nginx()
  ngx.timer.at = function(...)
    local delay, callback = observe_timer(false, ...)
    return set_nginx_timer(delay, callback, select(3, ...))
  end
end

-- Kong's queues catch the errors of their handlers, and only retry.
function timers.observe_queues()
  local has_queues, queue = pcall(require, "kong.tools.queue")
  local enqueue = has_queues and queue.enqueue
  if type(enqueue) ~= "function" then
    return
  end
  queue.enqueue = function(options, handler, ...)
    if type(handler) ~= "function" then
      return enqueue(options, handler, ...)
    end
    return enqueue(options, function(...) return calls.run_inside(handler, ...) end, ...)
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
