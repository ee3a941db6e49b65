-- Kong's bundled plugins: their priorities, and the few whose configuration or behaviour a test of a node needs. The
-- others accept any configuration and do nothing.
local M = {}

M.priorities = {
  ["jwt"] = 1450,
  ["acl"] = 950,
  ["correlation-id"] = 100001,
  ["cors"] = 2000,
  ["oauth2"] = 1400,
  ["tcp-log"] = 7,
  ["udp-log"] = 8,
  ["file-log"] = 9,
  ["http-log"] = 12,
  ["key-auth"] = 1250,
  ["hmac-auth"] = 1030,
  ["basic-auth"] = 1100,
  ["ip-restriction"] = 990,
  ["request-transformer"] = 801,
  ["response-transformer"] = 800,
  ["request-size-limiting"] = 951,
  ["rate-limiting"] = 910,
  ["response-ratelimiting"] = 900,
  ["syslog"] = 4,
  ["loggly"] = 6,
  ["datadog"] = 10,
  ["ldap-auth"] = 1200,
  ["statsd"] = 11,
  ["bot-detection"] = 2500,
  ["aws-lambda"] = 750,
  ["request-termination"] = 2,
  ["prometheus"] = 13,
  ["proxy-cache"] = 100,
  ["session"] = 1900,
  ["acme"] = 1705,
  ["grpc-gateway"] = 998,
  ["grpc-web"] = 3,
  ["pre-function"] = 1000000,
  ["post-function"] = -1000,
  ["azure-functions"] = 749,
  ["zipkin"] = 100000,
  ["opentelemetry"] = 14,
  ["ai-proxy"] = 770,
  ["ai-prompt-decorator"] = 772,
  ["ai-prompt-template"] = 773,
  ["ai-prompt-guard"] = 771,
  ["ai-request-transformer"] = 777,
  ["ai-response-transformer"] = 768,
  ["standard-webhooks"] = 760,
  ["redirect"] = 779,
  ["rate-limiting-advanced"] = 910,
}

function M.schema(name)
  local build = require("kong.standin.bundled_schemas")[name]
  if not build then
    return { name = name, fields = { { protocols = require("kong.db.schema.typedefs").protocols_http },
      { config = { type = "json", default = {} } } } }
  end
  local fields, entity_checks = build()
  return { name = name, fields = fields, entity_checks = entity_checks }
end

local handlers = {}

handlers["key-auth"] = function(handler)
  local function key_of(conf)
    for _, name in ipairs(conf.key_names) do
      local key = conf.key_in_header and kong.request.get_header(name)
      key = key or (conf.key_in_query and kong.request.get_query_arg(name))
      if type(key) == "string" and key ~= "" then return key end
    end
  end
  local function refuse(message)
    return kong.response.error(401, message, { ["WWW-Authenticate"] = 'Key realm="kong"' })
  end
  function handler:access(conf)
    local key = key_of(conf)
    local credential = key and kong.db.keyauth_credentials:select_by_key(key)
    if not credential and conf.anonymous then
      local guest = kong.db.consumers:select_by_username(conf.anonymous) or kong.client.load_consumer(conf.anonymous)
      return kong.client.authenticate(guest or error("either credential or consumer must be provided"))
    end
    if not key then return refuse("No API key found in request") end
    if not credential then return refuse("Unauthorized") end
    local consumer = kong.db.consumers:select(credential.consumer)
    kong.client.authenticate(consumer, credential)
    kong.service.request.set_headers { ["X-Consumer-ID"] = consumer.id, ["X-Consumer-Username"] = consumer.username,
      ["X-Consumer-Custom-ID"] = consumer.custom_id, ["X-Credential-Identifier"] = credential.id }
  end
end

handlers["request-termination"] = function(handler)
  function handler:access(conf)
    local body = conf.body
    if body then
      return kong.response.exit(conf.status_code, body, { ["Content-Type"] = conf.content_type or "application/json" })
    end
    return kong.response.exit(conf.status_code, { message = conf.message or "Service unavailable" })
  end
end

-- Counts answers by code, as the real plugin does, and nothing else.
handlers["prometheus"] = function(handler)
  local since_3 = require("kong.standin.host").version_num >= 3000000
  local function named(name) return type(name) == "string" and name or nil end
  local function quoted(text) return (tostring(text):gsub("\\", "\\\\"):gsub('"', '\\"')) end
  function handler:log(conf)
    local r = require("kong.standin.request").current
    local service = r.service and (named(r.service.name) or r.service.host)
    if not r.route or (since_3 and not conf.status_code_metrics) or not (since_3 or service) then return end
    local text = string.format('service="%s",route="%s",code="%s"', quoted(service or ""),
      quoted(named(r.route.name) or r.route.id), r.status)
    if since_3 then
      local source = (r.exited or r.failed) and "kong" or "service"
      text = text .. string.format(',source="%s",workspace="default",consumer=""', source)
    end
    r.counted = text
  end
end

handlers["correlation-id"] = function(handler)
  local counter = 0
  function handler:access(conf)
    counter = counter + 1
    local id = require("kong.standin.host").uuid() .. "#" .. counter
    kong.service.request.set_header(conf.header_name, id)
    kong.ctx.plugin.id = id
  end
  function handler:header_filter(conf)
    local id = kong.ctx.plugin.id
    if conf.echo_downstream and id then kong.response.set_header(conf.header_name, id) end
  end
end

function M.handler(name)
  local handler = { PRIORITY = M.priorities[name], VERSION = "3.9.1" }
  if handlers[name] then handlers[name](handler) end
  -- Older versions of Kong call every handler to create an object.
  return setmetatable(handler, { __call = function(self) return self end })
end

return M
