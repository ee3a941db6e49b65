-- Replaces resty/http.lua, the HTTP client of most plugins. It sends one request on a connection,
-- with HTTP/1.0, so that the answer has no chunks.
local modules = ...
local request = require "kong.standin.request"

local Client = modules.proxy("resty.http")

function Client.new()
  -- While plugins load, the client accepts every call.
  if not request.current then return modules.proxy("resty.http.new()") end
  return setmetatable({ sock = ngx.socket.tcp() }, { __index = Client })
end

function Client:set_timeout(...) return self.sock:settimeout(...) end
function Client:set_timeouts(...) return self.sock:settimeouts(...) end
function Client:close() return self.sock:close() end
Client.set_keepalive = Client.close

-- Returns a list: scheme, host, port, and path with query.
function Client:parse_uri(uri)
  local scheme, name, port, path = uri:match("^(https?)://([^:/?]+):?(%d*)/?(.*)$")
  if not scheme then return nil, "bad uri: " .. uri end
  return { scheme, name, tonumber(port) or (scheme == "https" and 443 or 80), "/" .. path }
end

function Client:connect(options, port)
  if type(options) ~= "table" then options = { host = options, port = port } end
  port = options.port or (options.scheme == "https" and 443 or 80)
  self.authority = port == 80 and options.host or (options.host .. ":" .. port)
  local ok, err = self.sock:connect(options.host, port)
  if ok and options.scheme == "https" then return self.sock:sslhandshake() end
  return ok, err
end

local function format_request(authority, params)
  local target = params.path or "/"
  local query = type(params.query) == "table" and ngx.encode_args(params.query) or params.query
  if query then target = target:match("^[^?]*") .. "?" .. query end

  local headers = { host = authority, ["content-length"] = params.body and #params.body }
  for name, value in pairs(params.headers or {}) do headers[name:lower()] = value end
  local parts = { params.method or "GET", " ", target, " HTTP/1.0\r\n" }
  for name, value in pairs(headers) do
    local text = type(value) == "table" and table.concat(value, ", ") or value
    table.insert(parts, { name, ": ", text, "\r\n" })
  end
  return { parts, "\r\n", params.body or "" }
end

local function parse_response(text)
  local head, body = text:match("^(.-)\r\n\r\n(.*)$")
  local status = head and tonumber(head:match("^HTTP/%S+ (%d+)"))
  if not status then return nil, "couldn't parse the HTTP response" end

  local headers = setmetatable({}, { __index = function(self, name) return rawget(self, name:lower()) end })
  for name, value in head:gmatch("\n([^:]+): *([^\r]*)") do headers[name:lower()] = value end
  return { status = status, headers = headers, body = body, read_body = function() return body end }
end

function Client:request(params)
  local sent, send_error = self.sock:send(format_request(self.authority, params))
  if not sent then return nil, send_error end
  local text, err = self.sock:receive("*a")
  if not text then return nil, err end
  return parse_response(text)
end

function Client:request_uri(uri, params)
  local parts, uri_error = self:parse_uri(uri)
  if not parts then return nil, uri_error end
  local scheme, name, port, path = unpack(parts)
  local connected, connect_error = self:connect { scheme = scheme, host = name, port = port }
  if not connected then return nil, connect_error end

  local response, err = self:request(kong.table.merge({ path = path }, params))
  self:close()
  return response, err
end

return Client
