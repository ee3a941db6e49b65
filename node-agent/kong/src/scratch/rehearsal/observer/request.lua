-- Notes what plugins read of the client's request.
local context = require "kctl.context"
local records = require "kctl.records"
local sources = require "kctl.sources"
local spy = require "kctl.spy"

local request = {}

local INPUTS_BY_VARIABLE = {
  request_method = { "method" }, uri = { "path" }, document_uri = { "path" }, upstream_uri = { "path" },
  request_uri = { "path", "arguments" }, request = { "method", "path", "arguments" },
  args = { "arguments" }, query_string = { "arguments" }, is_args = { "arguments" },
  request_body = { "body" }, request_body_file = { "body" }, content_length = { "body" },
}
local HEADERS_BY_VARIABLE = { content_type = "content-type", remote_user = "authorization" }

local function make_note(kind)
  return function()
    records.add_input(kind)
  end
end

local function note_named(kind, name)
  if type(name) ~= "string" then
    return
  end
  records.add_input(kind, name)
  -- The plugin that checks the credential would accept a real one too.
  if not SETUP.tested[records.get_call().plugin] and not records.request.is_authenticated then
    return
  end
  for credential in pairs(records.request.credential_names) do
    if sources.normalise(credential) == sources.normalise(name) then
      records.add_need("consumer")
    end
  end
end

local function note_header(name)
  if type(name) ~= "string" then
    return
  end
  name = sources.normalise(name)
  note_named("header", name)
  if name:find("^x%-consumer%-") or name:find("^x%-credential%-") or name:find("^x%-authenticated%-") then
    context.note_consumer()
  end
end

local function note_argument(name)
  note_named("argument", name)
end

local function note_headers(headers)
  records.add_input("headers")
  spy.on_keys(headers, note_header)
end

local function note_arguments(arguments)
  records.add_input("arguments")
  spy.on_keys(arguments, note_argument)
end

local function note_raw_body(body)
  records.add_input("body")
  records.request.body = body
end

function request.note_decoded_body(body)
  records.add_input("body")
  spy.on_fields(body, function(name) records.add_input("body_field", name) end)
end

function request.note_variable(name)
  local family, rest = name:match("^(%l+)_(.+)$")
  if family == "http" then
    note_header(rest)
  elseif family == "arg" then
    note_argument(rest)
  elseif family == "cookie" then
    note_named("cookie", rest)
  else
    note_header(HEADERS_BY_VARIABLE[name])
    for _, kind in ipairs(INPUTS_BY_VARIABLE[name] or {}) do
      records.add_input(kind)
    end
  end
end

function request.observe_nginx()
  spy.before(ngx.req, "get_method", make_note("method"))
  spy.before(ngx.req, "raw_header", make_note("headers"))
  spy.before(ngx.req, "get_body_file socket", make_note("body"))
  spy.after(ngx.req, "get_headers", note_headers)
  spy.after(ngx.req, "get_uri_args", note_arguments)
  spy.after(ngx.req, "get_body_data", note_raw_body)
  spy.after(ngx.req, "get_post_args", request.note_decoded_body)
end

function request.observe_pdk()
  spy.before(kong.request, "get_method", make_note("method"))
  spy.before(kong.request, "get_path get_raw_path get_forwarded_path get_path_with_query", make_note("path"))
  spy.before(kong.request, "get_raw_query get_path_with_query", make_note("arguments"))
  spy.before(kong.request, "get_header", note_header)
  spy.before(kong.request, "get_query_arg", note_argument)
  spy.after(kong.request, "get_headers", note_headers)
  spy.after(kong.request, "get_query", note_arguments)
  spy.after(kong.request, "get_raw_body", note_raw_body)
  spy.after(kong.request, "get_body", request.note_decoded_body)
end

return request
