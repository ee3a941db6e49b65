-- Imitates kong.db.schema.typedefs, Kong's shared field types, for the requested version. Most come from the stand-in
-- Kong; this file adds those that only some versions have.
-- `shared` has the former. `doubt.guess` records that the linter may be wrong, which turns an error into a warning.
local host, doubt, shared = ...
local null = host.null

local function must_be_null(definition)
  local out = {}
  for key, value in pairs(definition) do
    out[key] = value
  end
  out.eq = null
  return out
end
local strings = { type = "array", elements = { type = "string" } }
local methods = { type = "set", elements = { type = "string", match = "^%u+$" } }
local headers =
  { type = "map", keys = { type = "string" }, values = { type = "array", elements = { type = "string" } } }
local addresses = {
  type = "set",
  elements = { type = "record", fields = { { ip = { type = "string" } }, { port = { type = "integer" } } } },
}
local number = function(default)
  return { type = "number", default = default }
end
local integer = function(default)
  return { type = "integer", default = default }
end

-- name -> { definition, first version, last version }, versions as major * 100 + minor
local versioned = {
  cidr = { { type = "string" }, 15 },
  redis_host = { { type = "string" }, 304 },
  cookie_name = { { type = "string" }, 306 },
  redis_server_name = { { type = "string" }, 304 },
  capability = { { type = "string" }, 307 },
  router_path = { { type = "string" }, 300 },
  router_paths = { strings, 300 },
  paths = { strings, 102, 208 },
  no_hosts = { must_be_null(strings), 102 },
  no_paths = { must_be_null(strings), 102 },
  no_methods = { must_be_null(methods), 102 },
  no_headers = { must_be_null(headers), 102 },
  no_sources = { must_be_null(addresses), 102 },
  no_destinations = { must_be_null(addresses), 102 },
  pem = {
    {
      type = "record",
      required = false,
      fields = {
        { private_key = { type = "string", referenceable = true, encrypted = true } },
        { public_key = { type = "string", referenceable = true } },
      },
    },
    301,
  },
  jwk = { { type = "record", fields = doubt.standin("typedefs.jwk") }, 301 },
  ttl = { { type = "number", between = { 0, 100000000 } }, 302 },
  run_on = { { type = "string", required = true, default = "first", one_of = { "first", "second", "all" } }, 15, 108 },
  run_on_first = { { type = "string", required = true, default = "first", one_of = { "first" } }, 15, 108 },
  no_api = { { type = "foreign", reference = "apis", eq = null }, 15, 108 },
  utf8_name = { { type = "string", unique = true }, 203 },
  semantic_version = { { type = "string" }, 203 },
  lua_code = { { type = "map", keys = { type = "string" }, values = { type = "string" } }, 204 },
  propagation = {
    {
      type = "record",
      required = true,
      fields = {
        { extract = { type = "array", elements = { type = "string" } } },
        { clear = { type = "array", elements = { type = "string" } } },
        { inject = { type = "array", elements = { type = "string" } } },
        { default_format = { type = "string" } },
      },
    },
    307,
  },
  queue = {
    {
      type = "record",
      required = true,
      fields = {
        { max_batch_size = integer(1) },
        { max_coalescing_delay = number(1) },
        { max_entries = integer(10000) },
        { max_bytes = { type = "integer" } },
        { max_retry_time = number(60) },
        { initial_retry_delay = number(0.01) },
        { max_retry_delay = number(60) },
        { concurrency_limit = integer(1) },
      },
    },
    303,
  },
  -- The stand-in Kong has these, real ones do not.
  protocols_stream = { null, 999 },
  protocols_http_https = { null, 999 },
  wildcard_sni = { null, 999 },
  capture_group = { null, 999 },
  no_consumer_group = { null, 999 },
  redis = { null, 999 },
  snis = { null, 999 },
}

-- Calling a typedef copies it with other attributes: `typedefs.port { default = 80 }`.
local callable = {}
function callable.__call(base, overrides)
  local out = {}
  for key, value in pairs(base) do
    out[key] = value
  end
  for key, value in pairs(overrides or {}) do
    out[key] = value
  end
  return setmetatable(out, callable)
end

-- The validators only resemble Kong's, so it is a guess when one rejects a value.
local function treat_rejections_as_guesses(definition, name)
  local accepts = definition.custom_validator
  definition.custom_validator = accepts
    and function(value)
      local ok, err = accepts(value)
      if not ok then
        doubt.guess("typedefs." .. name)
      end
      return ok, err
    end
  for _, inner in pairs(definition) do
    if type(inner) == "table" then
      treat_rejections_as_guesses(inner, name)
    end
  end
end

-- Builds each typedef at its first use. An unknown name throws, as in Kong.
return setmetatable({}, {
  __index = function(self, name)
    local entry, typedef = versioned[name], nil
    if entry then
      local kong_version = host.kong.number
      typedef = kong_version >= entry[2] and kong_version <= (entry[3] or 9999) and setmetatable(entry[1], callable)
        or nil
    else
      local ok, definition = host.guarded(function()
        return shared[name]
      end)
      typedef = ok and definition or nil
      -- Descriptions came with 3.4.
      if typedef and host.kong.number < 304 then
        typedef = setmetatable(typedef({}), callable)
        typedef.description = nil
      end
    end
    if not typedef then
      if not host.kong.is_known then
        doubt.guess("the typedefs")
      end
      error("schema typedef error: definition " .. tostring(name) .. " does not exist", 2)
    end
    treat_rejections_as_guesses(typedef, name)
    rawset(self, name, typedef)
    return typedef
  end,
  __pairs = doubt.imitate(function(self)
    return next, self
  end, "the typedefs"),
})
