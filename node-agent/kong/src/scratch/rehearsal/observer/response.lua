-- Notes what plugins read of the upstream's answer.
local context = require "kctl.context"
local records = require "kctl.records"
local sources = require "kctl.sources"
local spy = require "kctl.spy"

local response = {}

-- The other variables named `upstream_…` are Kong's, and describe the request.
local ANSWER_VARIABLES = { "^upstream_addr$", "^upstream_.*_time$", "^upstream_response_", "^upstream_bytes_",
  "^upstream_cookie_", "^upstream_trailer_", "bytes_sent$" }

-- A request gets an address only if no plugin has answered it.
local function note(need, kind, name)
  if records.get_call().record.address then
    records.add_need(need)
    if kind then
      records.add_input(kind, name)
    end
  end
end

local function note_status()
  note("upstream_status", "upstream_status")
end

local function note_body()
  note("upstream_answer", "upstream_body")
end

local function note_header(name, value)
  if type(name) == "string" then
    note("upstream_answer", "upstream_header", sources.normalise(name))
    context.note_shared_value(name, value)
  end
end

local function note_headers(headers)
  note("upstream_answer")
  spy.on_keys(headers, note_header)
end

function response.note_decoded_body(body)
  spy.on_fields(body, function(name) note("upstream_answer", "upstream_field", name) end)
end

function response.note_variable(name, value)
  if name == "status" or name == "upstream_status" then
    note_status()
  end
  note_header(name:match("^upstream_http_(.+)$") or name:match("^sent_http_(.+)$"), value)
  for _, pattern in ipairs(ANSWER_VARIABLES) do
    if name:find(pattern) then
      note("upstream_answer")
    end
  end
end

local is_observed = setmetatable({}, { __mode = "k" })

-- Each plugin has its own `kong.log`.
function response.observe_log()
  local log = kong.log
  if is_observed[log] then
    return
  end
  is_observed[log] = true
  spy.before(log, "serialize", function()
    note_status()
    note("upstream_answer")
    context.note_consumer()
  end)
end

function response.observe_nginx()
  spy.on_properties(ngx, { status = note_status })
  spy.on_properties(ngx.arg, { note_body })
  spy.after(getmetatable(ngx.header), "__index", function(value, _, name) note_header(name, value) end)
  spy.after(ngx.resp, "get_headers", note_headers)
end

function response.observe_pdk()
  for _, module in ipairs { kong.response, kong.service.response } do
    spy.before(module, "get_status", note_status)
    spy.before(module, "get_raw_body get_body", note_body)
    spy.after(module, "get_header", function(value, name) note_header(name, value) end)
    spy.after(module, "get_headers", note_headers)
    spy.after(module, "get_body", response.note_decoded_body)
  end
  response.observe_log()
end

return response
