-- Lets time pass for a plugin without waiting for it. A wait that is *skipped* ends at once, and the
-- plugin then sees a later time.
local records = require "kctl.records"
local sources = require "kctl.sources"
local timers = require "kctl.timers"

local clock = {}

-- A shorter wait is for a lock or another thread, which needs real time.
local SHORTEST_SKIP_IN_TIMER = 0.01
local SHORTEST_SKIP_IN_HANDLER = 0.1
-- `REQUEST_LIMIT` of `observer.rs`. A request that waits so long must still count as a hang.
local HANG_SECONDS = 5
-- After its first few, each skip of a timer takes a day, which ends retries that have a deadline.
local LONG_SKIPS = 9
local DAY_SECONDS = 86400
local POLL_SECONDS = 0.002
-- A loop may wait for the stopped clock.
local STEP_SECONDS = 0.00001
-- Times that nginx and Kong take from the real clock. From them to a stopped one, a duration is negative.
local REAL_TIMES = "start-time get-start-time started-at kong-processing-start kong-rewrite-start kong-access-start"

local now = ngx.now
local sleep = ngx.sleep
local stopped_at

-- While a request is repeated, no window of a rate limit may end.
function clock.set_stopped(is_stopped)
  stopped_at = is_stopped and math.floor(now()) or nil
end

local function read_time(call, may_stop)
  stopped_at = stopped_at and stopped_at + STEP_SECONDS
  return (may_stop and stopped_at or now()) + (call.timer or call.record).skipped_seconds
end

local function is_real_time_mentioned()
  for name in REAL_TIMES:gmatch("%S+") do
    if sources.is_mentioned(name) then
      return true
    end
  end
  return false
end

local function observe_reading(owner, name, may_stop, round)
  local read = owner[name]
  owner[name] = function(...)
    local call = records.get_call()
    if not call or ... then
      return read(...)
    end
    return round(read_time(call, may_stop))
  end
end

-- Without the seal, quick retries would reach real services.
local function may_skip(call)
  return SETUP.ruleset and call.record == records.request
end

local function skip_in_timer(call, seconds)
  local timer = call.timer
  if timer.skips <= 0 or not may_skip(call) then
    return false
  end
  timer.skipped_seconds = timer.skipped_seconds + (timer.skips > LONG_SKIPS and seconds or seconds + DAY_SECONDS)
  timer.skips = timer.skips - 1
  return true
end

local function sleep_in_timer(call, seconds)
  if skip_in_timer(call, seconds) then
    return sleep(0)
  end
  local deadline = now() + seconds
  local should_wake = timers.suspend(call, seconds)
  repeat
    sleep(POLL_SECONDS)
  until should_wake(now() >= deadline)
end

local function sleep_in_handler(call, seconds)
  local record = call.record
  record.waited_seconds = record.waited_seconds + seconds
  if seconds < SHORTEST_SKIP_IN_HANDLER or not may_skip(call) then
    stopped_at = stopped_at and stopped_at + seconds
    return sleep(seconds)
  end
  record.skipped_seconds = record.skipped_seconds + seconds
  return sleep(record.skipped_seconds < HANG_SECONDS and POLL_SECONDS or record.skipped_seconds)
end

-- A light thread that sleeps is usually the time-out of another one.
local function find_waiting_call(seconds)
  local call = records.get_call()
  return call and call.thread == coroutine.running() and type(seconds) == "number" and seconds > 0 and call
end

local function observe_sleep()
  ngx.sleep = function(seconds)
    local call = find_waiting_call(seconds)
    if call and not call.timer then
      return sleep_in_handler(call, seconds)
    elseif call and seconds >= SHORTEST_SKIP_IN_TIMER then
      return sleep_in_timer(call, seconds)
    end
    return sleep(seconds)
  end
end

-- Kong's queues wait on a semaphore for more entries.
local function observe_semaphores()
  local semaphore = require "ngx.semaphore"
  local wait = semaphore.wait
  semaphore.wait = function(self, seconds)
    local call = find_waiting_call(seconds)
    if call and call.timer and self:count() <= 0 and skip_in_timer(call, seconds) then
      return wait(self, 0)
    end
    return wait(self, seconds)
  end
end

function clock.observe()
  observe_reading(ngx, "now", not is_real_time_mentioned(), function(seconds) return math.floor(seconds * 1000 + 0.5) / 1000 end)
  observe_reading(ngx, "time", true, math.floor)
  observe_reading(os, "time", true, math.floor)
  observe_sleep()
  observe_semaphores()
end

return clock
