-- `ngx.socket`: TCP and Unix sockets, without TLS. Unlike in nginx, a socket blocks its worker while it waits.
local host = require "kong.standin.host"
local request = require "kong.standin.request"

local DEFAULT_TIMEOUT_MS = 60000

local Socket = {}
Socket.__index = Socket

function Socket:settimeout(milliseconds) self.timeout = milliseconds end
function Socket:settimeouts(_, _, read_milliseconds) self.timeout = read_milliseconds end
function Socket:getreusedtimes() return 0 end
function Socket:sslhandshake() return nil, "TLS is not part of the stand-in's sockets" end

local function open_stream(name, port, timeout)
  local path = tostring(name):match("^unix:(.+)$")
  if path then return host.connect_unix(path, timeout) end
  if not tonumber(port) then return nil, "the stand-in's sockets need a port" end
  return host.connect(name, tonumber(port), timeout)
end

function Socket:connect(name, port)
  local stream, err = open_stream(name, port, self.timeout or DEFAULT_TIMEOUT_MS)
  self.stream = stream
  self.buffer = ""
  return stream and 1, err
end

local function flatten(data)
  if type(data) ~= "table" then return tostring(data) end
  local parts = {}
  for index, part in ipairs(data) do parts[index] = flatten(part) end
  return table.concat(parts)
end

function Socket:send(data)
  if not self.stream then return nil, "closed" end
  return self.stream:send(flatten(data))
end

local function take(socket, length)
  local data = socket.buffer:sub(1, length)
  socket.buffer = socket.buffer:sub(length + 1)
  return data
end

-- `pattern` is a number of bytes, "*a" for everything, or by default "*l" for a line.
function Socket:receive(pattern)
  if not self.stream then return nil, "closed" end
  local length = tonumber(pattern)
  while true do
    if length and #self.buffer >= length then return take(self, length) end
    local line_end = (pattern or "*l") == "*l" and self.buffer:find("\n", 1, true)
    if line_end then return (take(self, line_end):gsub("[\r\n]", "")) end

    local data, err = self.stream:receive()
    if data == "" and pattern == "*a" then return take(self, #self.buffer) end
    if data == "" or err then return nil, err or "closed", take(self, #self.buffer) end
    self.buffer = self.buffer .. data
  end
end

function Socket:close()
  if not self.stream then return nil, "closed" end
  self.stream:close()
  self.stream = nil
  return 1
end
Socket.setkeepalive = Socket.close

-- nginx has sockets only in the phases that can wait. The error names the plugin's line.
local function check_phase()
  local current = request.current
  if not current then error("no request found", 3) end
  if not current.can_yield and current.phase ~= "response" then
    error("API disabled in the context of " .. current.phase .. "_by_lua*", 3)
  end
end

local function tcp()
  check_phase()
  return setmetatable({}, Socket)
end

local function refuse_udp() return nil, "UDP is not part of the stand-in" end

local function udp()
  check_phase()
  return setmetatable({}, { __index = function() return refuse_udp end })
end

return setmetatable({ tcp = tcp, stream = tcp, udp = udp }, { __index = function(_, name)
  return function()
    check_phase()
    error("ngx.socket." .. name .. " is not part of the stand-in", 2)
  end
end })
