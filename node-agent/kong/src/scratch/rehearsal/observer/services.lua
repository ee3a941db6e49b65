-- Leads the TCP connections of plugins to the stub for services, or refuses them. No name is
-- resolved, and TLS is skipped.
local files = require "kctl.files"
local records = require "kctl.records"

local services = {}

local REFUSED = "connection refused"

-- Notes the attempt, and returns whether the stub takes it. A timer of the background or of an
-- earlier request is refused, because chance would choose its answer.
local function ask_for_stub(call)
  records.add_need("service")
  records.add_input("service")
  return call.record == records.request and call.record.instructions.service_body_bytes ~= nil
end

local function flatten(data)
  if type(data) ~= "table" then
    return tostring(data)
  end
  local parts = {}
  for index, part in ipairs(data) do
    parts[index] = flatten(part)
  end
  return table.concat(parts)
end

local function is_http_request(data)
  local method = flatten(data):match("^(%a+) [^\r\n]* HTTP/1")
  return method ~= nil and method ~= "CONNECT"
end

local function succeed()
  return true
end

-- The stub speaks only HTTP. The client of another protocol would wait for it in vain.
local function hang_up(socket)
  records.add_need("network")
  socket:close()
  return nil, "closed"
end

-- These fields hide the socket's own methods, some of them only until the first request.
local function adapt_to_stub(socket)
  socket.sslhandshake = succeed
  socket.tlshandshake = succeed
  socket.setclientcert = succeed
  -- A pool would carry the connection into a request whose service refuses.
  socket.setkeepalive = function() return socket:close() end
  socket.receive = hang_up
  socket.receiveany = hang_up
  socket.send = function(_, data)
    if not is_http_request(data) then
      return hang_up(socket)
    end
    socket.send = nil
    socket.receive = nil
    socket.receiveany = nil
    return socket:send(data)
  end
end

local function redirect_connect(connect)
  return function(socket, host, ...)
    local call = records.get_call()
    if not call or type(host) ~= "string" then
      return connect(socket, host, ...)
    end
    local path = host:match("^unix:(.*)$")
    if path and files.is_inside(path) then
      return connect(socket, host, ...)
    elseif path then
      records.add_need("files")
      return nil, "permission denied"
    elseif not ask_for_stub(call) then
      return nil, REFUSED
    end
    adapt_to_stub(socket)
    return connect(socket, "unix:" .. SETUP.service)
  end
end

local function redirect_constructor(create)
  return function(...)
    local succeeded, socket = pcall(create, ...)
    if not succeeded then
      -- Throws again, from the caller's line.
      return create(...)
    end
    socket.connect = redirect_connect(socket.connect)
    return socket
  end
end

-- Kong replaces `ngx.socket.tcp` to resolve names, and loads `resty.http` in the same step, which
-- keeps that function. So the replacement is wrapped at the moment of its assignment.
function services.redirect_cosockets()
  local fields = setmetatable({ tcp = redirect_constructor(ngx.socket.tcp) }, getmetatable(ngx.socket))
  ngx.socket.stream = fields.tcp
  ngx.socket.tcp = nil
  setmetatable(ngx.socket, { __index = fields, __newindex = function(_, name, value)
    fields[name] = name == "tcp" and redirect_constructor(value) or value
  end })
end

local function create_blocking_socket()
  local socket = require("socket.unix")()
  local function connect()
    if not ask_for_stub(records.get_call()) then
      return nil, REFUSED
    end
    return socket:connect(SETUP.service)
  end
  return setmetatable({ connect = connect }, { __index = function(_, name)
    return function(_, ...)
      return socket[name](socket, ...)
    end
  end })
end

-- LuaSec's `ssl.https` uses LuaSocket's client too.
function services.redirect_luasocket()
  local has_client, http = pcall(require, "socket.http")
  if not has_client or not pcall(require, "socket.unix") then
    return
  end
  local open = http.open
  http.open = function(host, port, create)
    return open(host, port, records.get_call() and create_blocking_socket or create)
  end
end

return services
