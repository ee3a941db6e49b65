-- Records what plugins send on sockets. Inside the seal, it leads their TCP connections to the stub
-- for services or refuses them, and drops their datagrams. No name is resolved, and TLS is skipped.
local files = require "kctl.files"
local outputs = require "kctl.outputs"
local records = require "kctl.records"

local services = {}

local REFUSED = "connection refused"

-- Notes the attempt, and returns whether the stub takes it. A timer of the background or of an
-- earlier request is refused, because chance would choose its answer.
local function ask_for_stub(call, address)
  records.add_need("service")
  records.add_input("service")
  if call.record == records.request and call.record.instructions.service_body_bytes then
    return true
  end
  outputs.start("service", address)
  return false
end

local function join_address(host, port)
  return tostring(host) .. ":" .. tostring(port)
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

local function is_http_request(text)
  local method = text:match("^(%a+) [^\r\n]* HTTP/1")
  return method ~= nil and method ~= "CONNECT"
end

-- Records what `socket` sends, and passes it on to `send`. Each HTTP request is an output of its own.
local function tap(socket, address, send)
  local output
  socket.send = function(_, data)
    local text = flatten(data)
    if not output or is_http_request(text) then
      output = outputs.start("service", (rawget(socket, "has_tls") and "tls://" or "") .. address)
    end
    outputs.append(output, text)
    return send(socket, data)
  end
end

local function succeed()
  return true
end

local function skip_handshake(socket)
  socket.has_tls = true
  return true
end

-- The stub speaks only HTTP. The client of another protocol would wait for it in vain.
local function hang_up(socket)
  records.add_need("network")
  socket:close()
  return nil, "closed"
end

-- These fields hide the socket's own methods, some of them only until the first request.
local function adapt_to_stub(socket, address)
  socket.sslhandshake = skip_handshake
  socket.tlshandshake = skip_handshake
  socket.setclientcert = succeed
  -- A pool would carry the connection into a request whose service refuses.
  socket.setkeepalive = function() return socket:close() end
  socket.receive = hang_up
  socket.receiveany = hang_up
  socket.send = nil
  local send = socket.send
  tap(socket, address, function(_, data)
    local text = flatten(data)
    if is_http_request(text) then
      socket.receive = nil
      socket.receiveany = nil
    elseif socket.receive == hang_up then
      return #text
    end
    return send(socket, data)
  end)
end

local function connect_in_seal(connect, socket, host, ...)
  local path = host:match("^unix:(.*)$")
  local address = join_address(host, ...)
  if path and files.is_inside(path) then
    return connect(socket, host, ...)
  elseif path then
    records.add_need("files")
    return nil, "permission denied"
  elseif not ask_for_stub(records.get_call(), address) then
    return nil, REFUSED
  end
  adapt_to_stub(socket, address)
  return connect(socket, "unix:" .. SETUP.service)
end

-- Kong keeps the `connect` of its first socket for all others.
local function observe_tcp(new_socket)
  local connect = new_socket.connect
  new_socket.connect = function(socket, host, ...)
    if not records.get_call() or type(host) ~= "string" then
      return connect(socket, host, ...)
    elseif SETUP.ruleset then
      return connect_in_seal(connect, socket, host, ...)
    end
    local connected, failure = connect(socket, host, ...)
    socket.send = nil
    tap(socket, join_address(host, ...), socket.send)
    return connected, failure
  end
end

local function time_out()
  records.add_need("network")
  return nil, "timeout"
end

-- The methods of a UDP socket that sends nothing.
local function drop_datagrams(socket)
  local address
  socket.setpeername = function(_, ...)
    address = join_address(...)
    return 1
  end
  socket.send = function(_, data)
    outputs.add("udp", flatten(data), address)
    return 1
  end
  socket.sendto = function(_, data, ...)
    socket:setpeername(...)
    return socket:send(data)
  end
  socket.receive = time_out
  socket.receivefrom = time_out
  socket.settimeout = succeed
  socket.close = succeed
  return socket
end

local function may_drop_datagrams()
  return SETUP.ruleset and records.get_call()
end

local function observe_udp(socket)
  if may_drop_datagrams() then
    drop_datagrams(socket)
  elseif not SETUP.ruleset and not rawget(socket, "send") then
    local send = socket.send
    socket.send = function(_, data)
      outputs.add("udp", flatten(data))
      return send(socket, data)
    end
  end
end

local OBSERVERS = { tcp = observe_tcp, udp = observe_udp }

local function observe_constructor(name, create)
  return function(...)
    local succeeded, socket = pcall(create, ...)
    if not succeeded then
      -- Throws again, from the caller's line.
      return create(...)
    end
    OBSERVERS[name](socket)
    return socket
  end
end

-- Kong replaces `ngx.socket.tcp` to resolve names, and loads `resty.http` in the same step, which
-- keeps that function. So the replacement is wrapped at the moment of its assignment.
function services.observe_cosockets()
  local fields = setmetatable({}, getmetatable(ngx.socket))
  for name in pairs(OBSERVERS) do
    fields[name] = observe_constructor(name, ngx.socket[name])
    ngx.socket[name] = nil
  end
  ngx.socket.stream = fields.tcp
  setmetatable(ngx.socket, { __index = fields, __newindex = function(_, name, value)
    fields[name] = OBSERVERS[name] and observe_constructor(name, value) or value
  end })
end

local function create_blocking_socket()
  local socket = require("socket.unix")()
  local function connect(self, ...)
    if not ask_for_stub(records.get_call(), join_address(...)) then
      return nil, REFUSED
    end
    tap(self, join_address(...), function(_, data) return socket:send(data) end)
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
  local luasocket = require "socket"
  local create_udp = luasocket.udp
  luasocket.udp = function()
    if may_drop_datagrams() then
      return drop_datagrams({})
    end
    return create_udp()
  end
end

return services
