-- Builds the environment in which the linter loads a plugin: `require`, `pcall`, `ngx` and `kong`.
--
-- `require` gives a plugin one of three things:
--   * its own modules, which are real;
--   * an imitation: a small working copy of a module of Kong, as far as loading needs it;
--   * a stand-in: a table that accepts every use, for anything else.
-- Many imitations come from the simulated Kong of `kctl dev`, whose modules are named `kong.standin.*`.
--
-- Using an imitation or a stand-in raises the "doubt" (doubt.lua). A failure after that may be the linter's own, so it
-- is only a warning. `doubt.guess` records that the plugin got a made-up value.
--
-- `host` has the functions of the Rust side (isolated/plugin/host.rs); `host.prelude` compiles a built-in Lua file.
-- This file returns `M`, in which judge.lua and inspect.lua see what loading did.
local host = ...

-- Taken before plugin code can change them.
local raw_type, raw_pcall, raw_xpcall, setmetatable, rawget = type, pcall, xpcall, setmetatable, rawget
local gsub, match, sub = string.gsub, string.match, string.sub
local loaded = package.loaded

local doubt = host.prelude("own:doubt")()
local new_standin, imitate = doubt.standin, doubt.imitate

local M = {
  doubt = doubt,
  util = require("jit.util"),
  -- Required modules that were not found: name -> whether a real Kong would certainly fail on it too.
  missing = {},
  -- Required modules that are neither in the release nor in Kong: a list of { name, optional }.
  foreign = {},
  -- Files of the plugin that do not compile: file -> { words = Lua's error, certain = Kong would require it too }.
  broken = {},
  -- Files of the plugin that were required: their names in Lua's messages -> file.
  compiled = {},
  -- Files of the plugin whose main chunk ran to its end: file -> true.
  ran = {},
  -- How many calls of pcall and xpcall the code is in.
  pcall_depth = 0,
  -- What the code wanted from the node, in order: "the file /x". With `simulates_node`, it gets a stand-in for it.
  node_needs = {},
  simulates_node = false,
}

host.prelude("own:libraries")(host, doubt, M)

-- Count protected calls: code that requires a module inside one can handle its absence.
local function leave_protected_call(...)
  M.pcall_depth = M.pcall_depth - 1
  return ...
end
_G.pcall = function(f, ...)
  M.pcall_depth = M.pcall_depth + 1
  return leave_protected_call(raw_pcall(f, ...))
end
_G.xpcall = function(f, handler, ...)
  M.pcall_depth = M.pcall_depth + 1
  return leave_protected_call(raw_xpcall(f, handler, ...))
end

-- Imitated modules ----------------------------------------------------------------------------------------------------

-- Compiles a file of the simulated Kong. Its logging calls `debug.getinfo`, which must not raise the plugin's doubt.
local prelude_env = setmetatable({ debug = { getinfo = function() end } }, { __index = _G })
local function prelude(source)
  return setfenv(host.prelude(source), prelude_env)
end

local null = host.null
-- The simulated Kong expects these functions from its Rust side. Any other name returns nothing, and raises the doubt.
local standin_host = setmetatable({
  null = null,
  array_mt = {},
  in_cli = false,
  log = function() end,
  now = os.time,
  phase = function()
    return "init"
  end,
  prefix = function()
    return "/usr/local/kong/"
  end,
  pid = function()
    return 1
  end,
  worker_id = function()
    return 0
  end,
  worker_count = function()
    return 1
  end,
  exiting = function()
    return false
  end,
  hostname = function()
    return "node"
  end,
  node_id = function()
    return "00000000-0000-4000-8000-000000000000"
  end,
  sleep = function() end,
  uuid = function()
    return "00000000-0000-4000-8000-000000000000"
  end,
  md5 = function()
    return ("0"):rep(32)
  end,
  encode_base64 = function(text)
    return tostring(text)
  end,
  decode_base64 = function(text)
    return tostring(text)
  end,
  json_encode = function()
    return "{}"
  end,
  json_decode = function(text)
    if raw_type(text) ~= "string" then
      return new_standin("cjson.decode()")
    end
    local ok, value = raw_pcall(host.json_decode, text)
    if not ok then
      error("Expected value but found invalid token at character 1", 2)
    end
    return value
  end,
  re_match = function()
    doubt.guess("ngx.re")
  end,
  re_sub = function(text)
    return text, 0
  end,
}, {
  __index = function(_, key)
    return function()
      doubt.guess(key)
    end
  end,
})

-- The loaders of the imitated modules, by name.
local preload = {
  ["kong.standin.host"] = function()
    return standin_host
  end,
}
-- Modules that the simulated Kong supplies unchanged: module name -> its built-in file.
for module, source in pairs({
  ["kong.standin.request"] = "request",
  ["kong.standin.version"] = "version",
  ["kong.standin.validators"] = "validators",
  ["kong.standin.validation"] = "validation",
  ["kong.standin.records"] = "records",
  ["kong.standin.entity_checks"] = "entity_checks",
  ["kong.standin.pdk"] = "pdk",
  ["resty.timerng"] = "timerng",
  ["kong.standin.typedefs"] = "typedefs",
  ["kong.standin.bundled"] = "bundled",
  ["kong.vendor.classic"] = "classic",
  ["kong.plugins.base_plugin"] = "base_plugin",
}) do
  preload[module] = function(name)
    return prelude(source)(name)
  end
end
preload["kong.pdk.tracing"] = function()
  return new_standin("kong.tracing")
end
for name, made in pairs(host.prelude("builtin")(standin_host, { proxy = new_standin })) do
  preload[name] = function()
    return imitate(made(), name)
  end
end
preload["kong.db.schema.typedefs"] = function()
  return host.prelude("own:typedefs")(host, doubt, require("kong.standin.typedefs"))
end
preload["kong.meta"] = function()
  local v = host.kong
  local text = v.major .. "." .. v.minor .. ".0"
  local meta = {
    version = text,
    core_version = text,
    _VERSION = text,
    _NAME = "kong",
    _SERVER_TOKENS = "kong/" .. text,
    _VERSION_TABLE = { major = v.major, minor = v.minor, patch = 0 },
  }
  return imitate(doubt.assumed(meta, "kong.meta", doubt.TOUCHED), "kong.meta")
end
-- The constants that plugins put into tables while they are loaded; all others are stand-ins.
preload["kong.constants"] = function()
  local constants = new_standin("kong.constants")
  constants.HEADERS = setmetatable({
    CONSUMER_ID = "X-Consumer-ID",
    CONSUMER_CUSTOM_ID = "X-Consumer-Custom-ID",
    CONSUMER_USERNAME = "X-Consumer-Username",
    CREDENTIAL_USERNAME = "X-Credential-Username",
    CREDENTIAL_IDENTIFIER = "X-Credential-Identifier",
    ANONYMOUS = "X-Anonymous-Consumer",
    VIA = "Via",
    UPSTREAM_LATENCY = "X-Kong-Upstream-Latency",
    PROXY_LATENCY = "X-Kong-Proxy-Latency",
    RATELIMIT_LIMIT = "X-RateLimit-Limit",
    RATELIMIT_REMAINING = "X-RateLimit-Remaining",
    FORWARDED_HOST = "X-Forwarded-Host",
    FORWARDED_PREFIX = "X-Forwarded-Prefix",
    REQUEST_ID = "X-Kong-Request-Id",
  }, {
    __index = new_standin("kong.constants.HEADERS"),
    __pairs = imitate(function(self)
      return next, self
    end, "kong.constants"),
  })
  return constants
end
-- `Schema.define` makes a typedef: a table that can be called to get a copy with other attributes.
preload["kong.db.schema"] = function()
  local schema, callable = new_standin("kong.db.schema"), {}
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
  schema.define = function(definition)
    return setmetatable(definition, callable)
  end
  return schema
end
preload["ffi"] = function()
  local ffi = new_standin("ffi")
  ffi.os, ffi.arch, ffi.null = "Linux", "x64", null
  ffi.abi = function(what)
    return what == "64bit" or what == "le"
  end
  ffi.string = imitate(function()
    return ""
  end, "ffi.string")
  ffi.sizeof = imitate(function()
    return 8
  end, "ffi.sizeof")
  return ffi
end
preload["bit"] = function()
  return _G.bit
end
preload["jit"] = function()
  return _G.jit
end
-- Penlight's classes: inheritance, and `_init` as the constructor.
preload["pl.class"] = function()
  local function class(base)
    doubt.guess("pl.class")
    local made = {}
    made.__index = made
    return setmetatable(made, {
      __index = base,
      __call = function(self, ...)
        local object = setmetatable({}, self)
        if self._init then
          self._init(object, ...)
        end
        return object
      end,
    })
  end
  return imitate(
    setmetatable({ properties = class }, {
      __call = function(_, base)
        return class(base)
      end,
    }),
    "pl.class"
  )
end
preload["pl"] = function()
  doubt.guess("the globals of pl")
end

-- require -------------------------------------------------------------------------------------------------------------

-- Forget the real libraries that could reach the machine.
for name in pairs(loaded) do
  if
    name ~= "_G"
    and name ~= "string"
    and name ~= "table"
    and name ~= "math"
    and name ~= "coroutine"
    and name ~= "bit"
  then
    loaded[name] = nil
  end
end
loaded.io, loaded.os, loaded.debug, loaded.package = _G.io, _G.os, _G.debug, package
imitate(loaded, "package.loaded")

-- Finds a module among the release's files. Returns its path, its source, and its name for Lua's messages.
local function own_file(name)
  local path = gsub(name, "%.", "/")
  for _, file in ipairs({ path .. ".lua", path .. "/init.lua" }) do
    local text, chunk = host.file(file)
    if text then
      return file, text, chunk
    end
  end
end
M.own_file = own_file

-- Whether Kong ships this module. The scan of the sources asks this after loading.
M.listed = function(name)
  return preload[name] ~= nil or host.provides(name)
end

local own_prefix = "kong.plugins." .. host.plugin .. "."
local initial_path = package.path
-- The value in package.loaded while a module loads, and after it has failed.
local LOADING = {}
-- While the environment is set up, its own modules are available for any version.
local is_booting = true
-- The doubt that each module was loaded with. It passes to all code that requires the module.
local doubts = {}
-- The file whose main chunk runs, and whether Kong would certainly run it too.
local running = { certain = true }

-- The second part of the names of Kong's modules. Rocks on a node may have others, such as `kong.acme.util`.
local KONG_NAMESPACES = {}
for name in
  ([[admin_gui api api_router cache cache_warmup cluster_events clustering cmd concurrency conf_loader constants
  core dao db deprecation dns dynamic_hook error_handlers global globalpatches hooks hybrid kong llm meta observability pdk
  plugins reports resty router runloop singletons status templates timing tls tools tracing vaults vendor
  workspaces]]):gmatch("%S+")
do
  KONG_NAMESPACES[name] = true
end

-- For a module that was not found: whether it is missing on real nodes too. They may have rocks that kctl cannot see.
local function is_certainly_missing(name)
  -- A plugin that changes the search path or LuaJIT's four loaders may find modules anywhere.
  if package.path ~= initial_path or #package.loaders ~= 4 then
    return false
  end
  if sub(name, 1, #own_prefix) == own_prefix or name == "kong.plugins.base_plugin" then
    return true
  end
  return host.kong.is_known and KONG_NAMESPACES[match(name, "^kong%.([^.]+)")] or false
end

-- The stand-in for a module of Kong. Plugins that build on a bundled one take over its PRIORITY and VERSION.
local function new_kong_standin(name)
  local priority = require("kong.standin.bundled").priorities[match(name, "^kong%.plugins%.(.+)%.handler$") or ""]
  return new_standin(
    name,
    priority and { PRIORITY = priority, VERSION = host.kong.major .. "." .. host.kong.minor .. ".0" }
  )
end

-- A loader for a module that is not among the release's Lua files, or nil.
local function resolve(dotted)
  if host.file(gsub(dotted, "%.", "/") .. ".so") then
    doubt.raise(doubt.TOUCHED, dotted)
    return new_standin
  end
  if sub(dotted, 1, #own_prefix) == own_prefix then
    return nil
  end
  if dotted == "kong" or sub(dotted, 1, 5) == "kong." then
    if host.provides(dotted) then
      return preload[dotted] or new_kong_standin
    end
    -- A module of another custom plugin is foreign. Any other unknown `kong.*` is missing.
    local other = match(dotted, "^kong%.plugins%.([^.]+)%.")
    if not other or host.bundled(other) then
      return nil
    end
  elseif preload[dotted] then
    return preload[dotted]
  elseif host.provides(dotted) then
    return new_standin
  end
  -- A foreign module gets a stand-in. Inside `pcall` it is missing instead, because the plugin can do without it.
  M.foreign[#M.foreign + 1] = { name = dotted, optional = M.pcall_depth > 0 }
  doubt.raise(doubt.TOUCHED, dotted)
  return M.pcall_depth == 0 and new_standin or nil
end

-- Runs a module's loader with a doubt of its own, and adds that to the doubt of the caller.
-- `state` is the value of `running` while the loader runs.
local function run_loader(name, loader, state)
  local outer, level, cause = running, doubt.level, doubt.cause
  running, doubt.level, loaded[name] = state, doubt.NONE, LOADING
  local ok, result = raw_pcall(loader, name)
  local own = { level = doubt.level, cause = doubt.cause }
  running, doubt.level, doubt.cause, doubts[name] = outer, level, cause, own
  doubt.raise(own.level, own.cause)

  if not ok then
    M.failed = M.failed or state.file
    error(result, 0)
  end
  M.ran[state.file or ""] = true
  if result ~= nil then
    loaded[name] = result
  elseif loaded[name] == LOADING then
    loaded[name] = true
  end
  return loaded[name]
end

-- Tries the loaded modules, package.preload, the release's files, and then the imitations and stand-ins.
_G.require = function(name)
  name = tostring(name)
  local cached = rawget(loaded, name)
  -- The environment's own requires bypass the checks for the version of Kong below.
  if cached == nil and preload[name] and not own_file(name) and (is_booting or sub(name, 1, 13) == "kong.standin.") then
    cached = preload[name](name)
    loaded[name] = cached
    return cached
  end
  if cached ~= nil then
    if doubts[name] then
      doubt.raise(doubts[name].level, doubts[name].cause)
    end
    if cached == LOADING then
      error("loop or previous error loading module '" .. name .. "'", 2)
    end
    return cached
  end

  -- After a doubt, Kong certainly gets here only if the file requires the module on every path.
  local dotted = gsub(name, "/", ".")
  local certain = running.certain and (doubt.level == doubt.NONE or host.always_requires(running.file or "", dotted))
  if package.preload[name] then
    return run_loader(name, package.preload[name], { certain = certain })
  end

  local file, text, chunk = own_file(name)
  if file then
    local made, words = host.compile(text, chunk)
    M.compiled[chunk] = file
    if made then
      return run_loader(name, made, { file = file, certain = certain })
    end
    M.broken[file] = { words = words, certain = certain }
    error("error loading module '" .. name .. "' from file '" .. file .. "':\n\t" .. words, 0)
  end

  local loader = resolve(dotted)
  if loader then
    return run_loader(name, function()
      return loader(name)
    end, {})
  end
  if not is_certainly_missing(dotted) then
    doubt.guess(dotted)
  end
  M.missing[name] = certain and is_certainly_missing(dotted)
  error("module '" .. name .. "' not found", 2)
end

-- A copy of the table of loaded modules. `unload` forgets all modules that were loaded since such a copy was made.
function M.loaded()
  local copy = {}
  for name, module in pairs(loaded) do
    copy[name] = module
  end
  return copy
end
function M.unload(before)
  for name in pairs(M.loaded()) do
    loaded[name] = before[name]
  end
end

-- Old code turns itself into modules with `module`; what it writes afterwards are not globals.
_G.module = function(name, ...)
  local made = {}
  loaded[name] = made
  _G[name] = _G[name] or made
  made._M, made._NAME = made, name
  for index = 1, select("#", ...) do
    local extend = select(index, ...)
    if raw_type(extend) == "function" then
      extend(made)
    end
  end
  setfenv(2, made)
end
package.seeall = function(made)
  setmetatable(made, { __index = _G })
end

-- Globals -------------------------------------------------------------------------------------------------------------

_G.bit = bit
loaded.bit = bit
_G.ngx = prelude("ngx")()
loaded.ngx = _G.ngx
-- The dictionaries of a node's nginx are not known here, so every name works. The scanner reports undeclared ones.
do
  local shared = _G.ngx.shared
  local _, any_dict = next(shared)
  setmetatable(shared, {
    __index = function(_, name)
      if type(name) == "string" then
        return any_dict
      end
    end,
  })
end
local request = require("kong.standin.request")
-- Sockets need a request. `request.get` throws outside of one.
_G.ngx.socket = setmetatable({}, {
  __index = function()
    return function()
      return request.get()
    end
  end,
})
imitate(_G.ngx, "ngx", 2)
-- What Kong and the libraries that it loads leave in the globals.
for name in
  ([[Kong _KONG exdata lfs lpeg lsyslog native_ngx_log native_ngx_sleep native_timer_at native_timer_every ndk socket
  timerng warn yaml]]):gmatch("%S+")
do
  _G[name] = new_standin(name)
end
for name in ("new clear clone nkeys isarray isempty"):gmatch("%S+") do
  table[name] = new_standin("table." .. name)
end
math.randomseed = function() end
-- The global `kong` exists since Kong 0.14, whose number is 14.
if host.kong.number >= 14 then
  local number = host.kong.major * 1000000 + host.kong.minor * 1000
  local configuration = doubt.assumed({
    prefix = "/usr/local/kong",
    database = "postgres",
    role = "traditional",
    plugins = { "bundled" },
    loaded_plugins = { [host.plugin] = true },
    log_level = "notice",
    nginx_user = "kong kong",
    admin_listeners = {},
    proxy_listeners = {},
    status_listeners = {},
    anonymous_reports = true,
    mem_cache_size = "128m",
    trusted_ips = {},
    vaults = { "bundled" },
    pg_host = "127.0.0.1",
    pg_port = 5432,
    pg_database = "kong",
    pg_user = "kong",
    pg_timeout = 5000,
    lua_ssl_verify_depth = 1,
    lua_package_path = "./?.lua;./?/init.lua;",
    db_cache_ttl = 0,
    worker_consistency = "eventual",
    real_ip_header = "X-Real-IP",
    dns_resolver = {},
  }, "kong.configuration", doubt.GUESSED)
  local kong = require("kong.standin.pdk").new(configuration)
  local version = { version = host.kong.major .. "." .. host.kong.minor .. ".0", version_num = number }
  -- The patch version is made up, so reading the version goes through `__index` and raises the doubt.
  kong.version, kong.version_num = nil, nil
  setmetatable(kong, { __index = doubt.assumed(version, "kong", doubt.TOUCHED) })
  if not host.provides("kong.pdk.telemetry") then
    kong.telemetry = nil
  end
  kong.db, kong.dns = new_standin("kong.db"), new_standin("kong.dns")
  _G.kong = imitate(kong, "kong", 2)
  loaded.kong = nil
end
M.null = null
M.raw_pcall, M.raw_xpcall = raw_pcall, raw_xpcall

-- Switches to Kong's environment in a running worker, which loads `api` during a request.
function M.as_worker()
  request.get = function()
    return new_standin("the request")
  end
  standin_host.phase = function()
    return "init_worker"
  end
  for _, name in ipairs({ "cache", "core_cache", "worker_events", "cluster_events", "timer" }) do
    if _G.kong and rawget(_G.kong, name) == nil then
      _G.kong[name] = new_standin("kong." .. name)
    end
  end
end

is_booting = false
-- Setting up has loaded these. Forget them, so that a plugin which requires them passes the usual checks.
loaded["kong.pdk.tracing"], loaded["resty.timerng"] = nil, nil

-- The globals that exist before the plugin is loaded; it creates any others itself.
M.globals = {}
for name in pairs(_G) do
  M.globals[name] = true
end
return M
