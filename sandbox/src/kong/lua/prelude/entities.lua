-- The schemas of Kong's own entities.
local host = require "kong.standin.host"
local typedefs = require "kong.db.schema.typedefs"

local null = host.null
local M = {}

local ID, TAGS = { id = typedefs.uuid }, { tags = typedefs.tags }
local CREATED, UPDATED = { created_at = typedefs.auto_timestamp_s }, { updated_at = typedefs.auto_timestamp_s }
local TIMES_OUT = { type = "integer", between = { 1, 2147483646 }, default = 60000 }

local function flag(default) return { type = "boolean", required = true, default = default } end

-- Only with `protocols` that meet `condition` may `field` be set.
local function only_with(condition, field)
  return { conditional = { if_field = "protocol", if_match = condition, then_field = field, then_match = { eq = null } } }
end
local WITHOUT_TLS = { not_one_of = { "https", "tls" } }

local function expand_url(url)
  local scheme, rest = url:match("^(%a[%w+.-]*)://(.*)$")
  if not scheme then return { protocol = "http", host = null, port = 80, path = url } end
  local authority, path = rest:match("^([^/?#]*)([^?#]*)")
  local name, port = authority:match("^(.-):(%d+)$")
  name = name or authority
  return { protocol = scheme, host = name ~= "" and name or null, port = tonumber(port) or (scheme == "https" and 443 or 80),
    path = path ~= "" and path or null }
end

M.schemas = {
  services = { fields = {
    ID, CREATED, UPDATED, { name = typedefs.utf8_name },
    { retries = { type = "integer", between = { 0, 32767 }, default = 5 } },
    { protocol = typedefs.protocol { required = true, default = "http" } }, { host = typedefs.host { required = true } },
    { port = typedefs.port { required = true, default = 80 } }, { path = typedefs.path },
    { connect_timeout = TIMES_OUT }, { write_timeout = TIMES_OUT }, { read_timeout = TIMES_OUT }, TAGS,
    { client_certificate = { type = "foreign", reference = "certificates" } }, { tls_verify = { type = "boolean" } },
    { tls_verify_depth = { type = "integer", default = null, between = { 0, 64 } } },
    { ca_certificates = { type = "array", elements = { type = "string", uuid = true } } }, { enabled = flag(true) },
  }, entity_checks = {
    only_with({ one_of = { "tcp", "tls", "udp", "grpc", "grpcs" } }, "path"), only_with(WITHOUT_TLS, "client_certificate"),
    only_with(WITHOUT_TLS, "tls_verify"), only_with(WITHOUT_TLS, "tls_verify_depth"),
    only_with(WITHOUT_TLS, "ca_certificates"),
  }, shorthand_fields = { { url = { type = "string", func = expand_url } } } },
  routes = { fields = {
    ID, CREATED, UPDATED, { name = typedefs.utf8_name },
    { protocols = { type = "set", len_min = 1, required = true, elements = typedefs.protocol, default = { "http", "https" },
      mutually_exclusive_subsets = { { "http", "https" }, { "tcp", "tls", "udp" }, { "tls_passthrough" },
        { "grpc", "grpcs" } } } },
    { https_redirect_status_code = { type = "integer", one_of = { 426, 301, 302, 307, 308 }, required = true,
      default = 426 } },
    { strip_path = flag(true) }, { preserve_host = flag(false) }, { request_buffering = flag(true) },
    { response_buffering = flag(true) }, TAGS, { service = { type = "foreign", reference = "services" } },
    { snis = { type = "set", elements = typedefs.wildcard_host } }, { sources = typedefs.sources },
    { destinations = typedefs.destinations }, { methods = typedefs.methods }, { hosts = typedefs.hosts },
    { paths = typedefs.router_paths }, { headers = typedefs.headers { keys = typedefs.header_name { match_none = { {
      pattern = "^[Hh][Oo][Ss][Tt]$",
      err = "cannot contain 'host' header, which must be specified in the 'hosts' attribute" } } } } },
    { regex_priority = { type = "integer", default = 0 } },
    { path_handling = { type = "string", one_of = { "v0", "v1" }, default = "v0" } },
  }, entity_checks = { { conditional = { if_field = "protocols", if_match = { elements = { type = "string",
    not_one_of = { "grpcs", "https", "tls", "tls_passthrough" } } }, then_field = "snis", then_match = { len_eq = 0 },
    then_err = "'snis' can only be set when 'protocols' is 'grpcs', 'https', 'tls' or 'tls_passthrough'" } } } },
  consumers = { fields = {
    ID, CREATED, UPDATED, { username = { type = "string", unique = true } },
    { custom_id = { type = "string", unique = true } }, TAGS,
  }, entity_checks = { { at_least_one_of = { "custom_id", "username" } } } },
  keyauth_credentials = { fields = {
    ID, CREATED, { consumer = { type = "foreign", reference = "consumers", required = true, on_delete = "cascade" } },
    { key = { type = "string", required = false, auto = true, unique = true } },
    { ttl = { type = "integer" } }, TAGS,
  } },
}

-- Routes have other rules for every family of protocols.
local function needs(protocol, family, fields)
  local secure = { "snis" }
  for index = #fields, 1, -1 do table.insert(secure, 1, fields[index]) end
  return { conditional_at_least_one_of = { if_field = "protocols", if_match = { contains = protocol .. "s" },
    then_at_least_one_of = secure,
    then_err = "must set one of %s when 'protocols' is '" .. protocol .. "s'", else_match = { contains = protocol },
    else_then_at_least_one_of = fields, else_then_err = "must set one of %s when 'protocols' is '" .. family .. "'" } }
end
local function refused(names, family)
  local fields = {}
  for name in names:gmatch("%S+") do
    fields[name] = typedefs["no_" .. name] { err = "cannot set '" .. name .. "' when 'protocols' is " .. family }
  end
  return fields
end
local HTTP = { fields = refused("sources destinations", "'http' or 'https'"),
  entity_checks = { needs("http", "http", { "methods", "hosts", "headers", "paths" }) } }
local GRPC = { fields = refused("methods sources destinations", "'grpc' or 'grpcs'"),
  entity_checks = { needs("grpc", "grpc", { "hosts", "headers", "paths" }) } }
GRPC.fields.strip_path = { type = "boolean", required = true, default = false, ne = true,
  err = "cannot set 'strip_path' when 'protocols' is 'grpc' or 'grpcs'" }
local function stream_needs(protocols, words, fields, names)
  return { conditional_at_least_one_of = { if_field = "protocols",
    if_match = { elements = { type = "string", one_of = protocols } }, then_at_least_one_of = fields,
    then_err = "must set " .. names .. " when 'protocols' is " .. words } }
end
local STREAM = { fields = refused("methods hosts paths headers", "'tcp', 'tls', 'tls_passthrough' or 'udp'"),
  entity_checks = {
    stream_needs({ "tcp", "tls", "udp" }, "'tcp', 'tls' or 'udp'", { "sources", "destinations", "snis" }, "one of %s"),
    stream_needs({ "tls_passthrough" }, "'tls_passthrough'", { "snis" }, "snis"),
  } }
local FAMILIES = { http = HTTP, https = HTTP, grpc = GRPC, grpcs = GRPC, tcp = STREAM, tls = STREAM, udp = STREAM,
  tls_passthrough = STREAM }

-- A schema with some fields replaced and more checks.
local function specialised(base, replaced, checks)
  local out = { fields = {}, entity_checks = {}, shorthand_fields = base.shorthand_fields }
  for index, entry in ipairs(base.fields) do
    local name, field = next(entry)
    out.fields[index] = { [name] = replaced[name] or field }
  end
  for _, list in ipairs { base.entity_checks or {}, checks or {} } do
    for _, check in ipairs(list) do out.entity_checks[#out.entity_checks + 1] = check end
  end
  return out
end

for protocol, family in pairs(FAMILIES) do
  FAMILIES[protocol] = specialised(M.schemas.routes, family.fields, family.entity_checks)
end

-- The schema for a route, by the first protocol that Kong knows. Returns nil and the errors if it knows none.
function M.route_schema(route)
  if type(route.protocols) ~= "table" then return FAMILIES.http end
  for _, protocol in ipairs(route.protocols) do
    if FAMILIES[protocol] then return FAMILIES[protocol] end
  end
  return nil, { protocols = "unknown type: " .. tostring(route.protocols[1]) }
end

-- Plugins, with the fields that this version of Kong has.
local function parent(name)
  return { type = "foreign", reference = name, default = null, on_delete = "cascade" }
end
local since = { instance_name = 3002000, updated_at = 3003000, protocols = 1001000, tags = 1001000 }
M.schemas.plugins = { fields = {} }
for _, entry in ipairs {
  ID, { name = { type = "string", required = true } }, { instance_name = typedefs.utf8_name }, CREATED, UPDATED,
  { route = parent "routes" }, { service = parent "services" }, { consumer = parent "consumers" },
  { config = { type = "record", abstract = true } }, { protocols = typedefs.protocols }, { enabled = flag(true) }, TAGS,
} do
  if host.version_num >= (since[next(entry)] or 0) then table.insert(M.schemas.plugins.fields, entry) end
end

local made = setmetatable({}, { __mode = "k" })

-- The schema for entities of one plugin, whose own schema is `own`.
function M.plugin_schema(own)
  if not made[own] then
    -- Without a `config` of the plugin's own, the field stays abstract, and Kong rejects every value but null.
    local replaced = {}
    for _, entry in ipairs(own.fields) do
      local name, field = next(entry)
      replaced[name] = field
    end
    made[own] = specialised(M.schemas.plugins, replaced, own.entity_checks)
    made[own].transformations = own.transformations
  end
  return made[own]
end

return M
