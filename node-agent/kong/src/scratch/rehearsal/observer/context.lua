-- Notes what a plugin learns from the router and from other plugins: captures, the consumer, and
-- shared values.
local bytecode = require "kctl.bytecode"
local records = require "kctl.records"
local spy = require "kctl.spy"

local context = {}

-- That a request has no consumer is a fact, and nothing invented.
function context.note_consumer()
  local call = records.get_call()
  if call and call.record.is_authenticated then
    call.needs.consumer = true
  end
end

local function note_captures()
  records.add_need("captures")
end

-- `ngx.ctx` is a plain table, so only the names in the running code show what a plugin reads there.
function context.note_fields(names)
  if names.authenticated_consumer or names.authenticated_credential or names.authenticated_groups
    or names.authenticated_jwt_token then
    context.note_consumer()
  end
  if names.uri_captures then
    note_captures()
  end
end

function context.note_shared_value(_, value)
  if value == nil then
    records.add_need("shared_value")
  end
end

-- Runs before each handler of a request.
function context.prepare(record)
  local ctx = ngx.ctx
  record.is_authenticated = ctx.authenticated_consumer ~= nil or ctx.authenticated_credential ~= nil
  spy.on_missing_keys(kong.ctx.shared, context.note_shared_value)
end

local strings_by_function = setmetatable({}, { __mode = "k" })

-- The line hook covers the measured plugins. For the others, the whole calling function counts.
local function note_caller()
  local caller = not SETUP.measured[records.get_call().plugin] and spy.find_caller()
  if caller then
    strings_by_function[caller] = strings_by_function[caller] or bytecode.collect_strings(caller)
    context.note_fields(strings_by_function[caller])
  end
end

function context.observe_pdk()
  spy.before(kong.client, "get_consumer get_credential get_consumer_group get_consumer_groups", context.note_consumer)
  spy.before(kong.request, "get_uri_captures", note_captures)
  spy.on_properties(ngx, { ctx = note_caller })
end

return context
