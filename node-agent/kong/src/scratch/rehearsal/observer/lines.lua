-- Records which lines of the tested plugins run.
--
-- LuaJIT has one hook for all coroutines, and calls it for Kong's lines too. So the hook is set only
-- while tested code is under way. Compiled code calls no hook, so tested code is not compiled.
local context = require "kctl.context"
local records = require "kctl.records"
local sources = require "kctl.sources"

local lines = {}

-- The hook makes code many times slower. After so many lines, a plugin that computes much goes on
-- unmeasured and at full speed, so that it does not seem to hang.
local LINES_PER_REQUEST = 50000
local LINES_AT_START = 1000000

local getinfo = debug.getinfo
local budget = LINES_AT_START
local holders = {}
-- The main function of each loaded file. The compiler's switch covers the functions inside it.
local chunks = {}

local function record_line(file, line)
  local call = records.get_call()
  local by_file = (call and call.record or records.background).lines
  by_file[file] = by_file[file] or {}
  by_file[file][line] = true
  if file.stores[line] then
    records.add_input("state")
  end
  if file.fields[line] then
    context.note_fields(file.fields[line])
  end
end

local function switch_compiler(switch)
  for _, chunk in pairs(chunks) do
    switch(chunk, true)
  end
end

local function find_file(running)
  local info = getinfo(running, "S")
  local file = sources.files[info.source]
  if file and info.what == "main" then
    chunks[file] = running
    jit.off(running, true)
  end
  return file or false
end

-- False for a function outside the tested files.
local files_by_function = setmetatable({}, { __mode = "k", __index = function(self, running)
  self[running] = find_file(running)
  return self[running]
end })

local function on_line(_, line)
  -- Finding the function is the costly part, and the number rules out most of Kong's lines.
  local file = sources.line_numbers[line] and files_by_function[getinfo(2, "f").func]
  if file then
    record_line(file, line)
  end

  budget = budget - 1
  if budget <= 0 then
    debug.sethook()
    switch_compiler(jit.on)
  end
end

-- Measures until `lines.stop` gets the same `holder`, or the request ends.
function lines.start(holder)
  if budget <= 0 or not next(sources.files) then
    return
  end
  holders[holder] = true
  debug.sethook(on_line, "l")
end

function lines.stop(holder)
  holders[holder] = nil
  if not next(holders) then
    debug.sethook()
  end
end

local function finish_measuring(holder, succeeded, ...)
  lines.stop(holder)
  if not succeeded then
    error((...), 0)
  end
  return ...
end

function lines.measure(callback, ...)
  local holder = {}
  lines.start(holder)
  return finish_measuring(holder, pcall(callback, ...))
end

-- Prepares for the next request. Some handlers and timers never return.
function lines.reset()
  debug.sethook()
  holders = {}
  if budget <= 0 then
    switch_compiler(jit.off)
    jit.flush()
  end
  budget = LINES_PER_REQUEST
end

function lines.describe(record)
  return sources.map(function(file)
    if not record.lines[file] then
      return nil
    end
    local ran = {}
    for line in pairs(record.lines[file]) do
      ran[line] = file.code_lines[line]
      -- The header of a local function has no instruction.
      if file.headers[line] then
        ran[file.headers[line]] = true
      end
    end
    return records.unless_empty(records.sort_keys(ran))
  end)
end

return lines
