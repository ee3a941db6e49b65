-- Makes the Unix sockets to the client and to the upstream look like a gateway's connections.
local records = require "kctl.records"
local settings = require "kctl.settings"
local spy = require "kctl.spy"

local connection = {}

-- The functions of `ngx.ssl` and `kong.client.tls` that need the client's handshake.
local HANDSHAKE_FUNCTIONS = [[server_name server_port raw_server_addr raw_client_addr get_tls1_version
  get_tls1_version_str get_client_random get_req_ssl_pointer export_keying_material
  get_full_client_certificate_chain request_client_certificate disable_session_reuse set_client_ca_list]]

local function note_handshake()
  if records.request.instructions.is_https then
    records.add_need("handshake")
  end
end

function connection.note_variable(name)
  if name:find("^ssl_") then
    note_handshake()
  end
end

function connection.observe_pdk()
  spy.before(package.loaded["ngx.ssl"], HANDSHAKE_FUNCTIONS, note_handshake)
  spy.before(package.loaded["resty.kong.tls"], HANDSHAKE_FUNCTIONS, note_handshake)
  spy.before(kong.client.tls, HANDSHAKE_FUNCTIONS, note_handshake)
end

-- Behind a trusted load balancer, nginx takes the client's address from a header. Returns that
-- address, or nil.
local function find_forwarded_client(read_variable)
  local configuration = kong.configuration
  if not configuration.trusted_ips[1] then
    return nil
  end
  local header = read_variable("http_" .. configuration.real_ip_header:lower():gsub("-", "_"))
  local client
  for address in (header or ""):gmatch("[^,%s]+") do
    local is_address = address:find("^%d+%.%d+%.%d+%.%d+$") or address:find("^%x*:[%x:.]*:[%x.]*$")
    local is_passed_over = client and configuration.real_ip_recursive == "on" and is_address and kong.ip.is_trusted(address)
    if not is_passed_over then
      client = is_address and address or nil
    end
  end
  return client
end

-- nginx's variables that differ for a client behind a load balancer.
local FORWARDED = {
  remote_addr = function(client) return client end,
  realip_remote_addr = function() return kong.configuration.trusted_ips[1]:match("^[^/]*") end,
  binary_remote_addr = function(client)
    return (client:gsub("(%d+)%.?", function(number) return string.char(number % 256) end))
  end,
}

-- Requests arrive on a Unix socket. Plugins expect addresses and ports, and routes may demand TLS.
function connection.imitate_tcp()
  local plain = {
    remote_addr = "127.0.0.1", realip_remote_addr = "127.0.0.1", binary_remote_addr = "\127\0\0\1",
    remote_port = "50000", realip_remote_port = "50000", server_addr = "127.0.0.1", server_port = "8000",
  }
  if settings.get_of_node("proxy_listen"):find("proxy_protocol") then
    plain.proxy_protocol_addr = plain.remote_addr
    plain.proxy_protocol_port = plain.remote_port
    plain.proxy_protocol_server_addr = plain.server_addr
    plain.proxy_protocol_server_port = plain.server_port
  end
  local tls = setmetatable({ scheme = "https", server_port = "8443" }, { __index = plain })
  -- Kong's core would look for a real handshake.
  local handshake = { https = "on", ssl_protocol = "TLSv1.3", ssl_cipher = "TLS_AES_256_GCM_SHA384", ssl_server_name = "localhost" }
  local stub = "unix:" .. SETUP.upstream

  local variables = getmetatable(ngx.var)
  local read = variables.__index
  variables.__index = function(self, name)
    local is_https = records.request.instructions.is_https
    if is_https and handshake[name] and records.get_call() then
      return handshake[name]
    end
    if name == "upstream_addr" and read(self, name) == stub then
      return "127.0.0.1:80"
    end
    local client = FORWARDED[name] and find_forwarded_client(function(other) return read(self, other) end)
    if client then
      return FORWARDED[name](client)
    end
    local imitated = (is_https and tls or plain)[name]
    if imitated then
      return imitated
    end
    return read(self, name)
  end
end

-- Sends every request to the stub, whichever upstream its service or a plugin has chosen.
function connection.redirect_upstreams()
  local balancer = require "kong.runloop.balancer"
  balancer.get_upstream_by_name = function(name)
    return { name = name }
  end
  balancer.execute = function(target)
    local request = records.request
    target.port = target.port or 80
    request.address = request.address or string.format("%s://%s:%s", target.scheme, target.host, target.port)
    target.hostname = target.host
    target.ip = "unix:" .. SETUP.upstream
    target.scheme = ngx.var.kong_proxy_mode == "grpc" and "grpc" or "http"
    ngx.var.upstream_scheme = target.scheme
    return true
  end
end

return connection
