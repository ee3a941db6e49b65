-- Records the *outputs* of tested plugins: what they send, write or log besides the request and its
-- answer. `services.lua` and `dictionaries.lua` add theirs here.
local records = require "kctl.records"
local sources = require "kctl.sources"
local spy = require "kctl.spy"

local outputs = {}

-- A rehearsal keeps the outputs of hundreds of requests in memory.
local MAX_OUTPUTS = 300
local MAX_BYTES = 64 * 1024
local LEVELS = { [ngx.WARN] = "warn", [ngx.ERR] = "error", [ngx.CRIT] = "crit", [ngx.ALERT] = "alert", [ngx.EMERG] = "emerg" }

-- Returns nil if the output does not count. `channel` is a `Channel` of `outputs.rs`.
function outputs.start(channel, address)
  local call = records.get_call()
  if not call or not SETUP.tested[call.plugin] or call.is_late then
    return nil
  end
  local record = call.record
  if record.is_muted or #record.outputs >= MAX_OUTPUTS then
    return nil
  end
  call.has_output = true
  local output = { channel = channel, address = address, text = "" }
  table.insert(record.outputs, output)
  return output
end

function outputs.append(output, text)
  if output then
    output.text = output.text .. text:sub(1, MAX_BYTES - #output.text)
  end
end

function outputs.add(channel, text, address)
  outputs.append(outputs.start(channel, address), text)
end

function outputs.join_arguments(separator, ...)
  local texts = {}
  for index = 1, select("#", ...) do
    texts[index] = tostring((select(index, ...)))
  end
  return table.concat(texts, separator)
end

local function note_log(level, ...)
  if LEVELS[level] then
    -- `kong.log` begins with the position of its caller, which any edit may move.
    local text = outputs.join_arguments("", ...):gsub("^%[kong%] %S+ +", "")
    -- The observer cannot see what a function in C is denied.
    if SETUP.ruleset and text:find("Permission denied", 1, true) then
      records.add_need("files")
    end
    outputs.add("log", "[" .. LEVELS[level] .. "] " .. text)
  end
end

function outputs.observe_log()
  spy.on_any_call(ngx, "log", note_log)
  spy.on_any_call(require "ngx.errlog", "raw_log", note_log)
end

local function escape(text)
  return (text:gsub("%p", "%%%0"))
end

local function replace(text, part, replacement)
  return (text:gsub(escape(part), replacement))
end

-- Each scratch Kong has its own directory and id, and keeps them when it is reloaded. A saved
-- behaviour also moves to other machines.
local function hide_identity(text)
  text = replace(text, SETUP.directory, "scratch")
  text = replace(text, SETUP.directory:gsub("/", "\\/"), "scratch")
  if sources.is_mentioned("get-hostname") or sources.is_mentioned("hostname") or sources.is_mentioned("gethostname") then
    text = text:gsub("%f[%w]" .. escape(kong.node.get_hostname()) .. "%f[%W]", "hostname")
  end
  return replace(text, kong.node.get_id(), "node")
end

-- Counts the retries of an output, and does not repeat them.
function outputs.describe(record)
  local distinct = {}
  local by_content = {}
  for _, output in ipairs(record.outputs) do
    local content = table.concat({ output.channel, output.address or "", output.text }, " ")
    if not by_content[content] then
      by_content[content] = { channel = output.channel, address = output.address, text = hide_identity(output.text), times = 0 }
      table.insert(distinct, by_content[content])
    end
    by_content[content].times = by_content[content].times + 1
  end
  return records.unless_empty(distinct)
end

return outputs
