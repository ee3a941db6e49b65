-- The global `kong`: Kong's plugin development kit, as far as a request through the stand-in can serve it.
local host = require "kong.standin.host"
local errlog = require "ngx.errlog"
local request = require "kong.standin.request"

local M = {}

local INSPECT_DEPTH = 4

local function first(values) return values and values[1] or nil end
local function lower(name) return (tostring(name):lower():gsub("_", "-")) end

-- A value as `kong.log.inspect` shows it. `depth` limits the nesting, because a table may contain itself.
local function inspect(value, depth)
  if type(value) == "string" then return string.format("%q", value) end
  if type(value) ~= "table" or depth == 0 then return tostring(value) end
  local fields = {}
  for key, item in next, value do table.insert(fields, tostring(key) .. " = " .. inspect(item, depth - 1)) end
  table.sort(fields)
  return "{ " .. table.concat(fields, ", ") .. " }"
end

local function logger(namespace)
  local function emit(level, depth, ...)
    local parts = {}
    for index = 1, select("#", ...) do parts[index] = tostring((select(index, ...))) end
    local info = debug.getinfo(depth, "Sl")
    local where = info and (info.short_src:match("([^/]+)$") .. ":" .. info.currentline) or "?"
    local r = request.current
    local name = namespace or (r and r.plugin_name)
    local prefix = name and ("[" .. name .. "] ") or ""
    errlog.raw_log(ngx[level == "error" and "ERR" or level:upper()], "[kong] " .. where .. " " .. prefix .. table.concat(parts))
  end
  local log = {}
  for name, level in pairs { debug = "debug", info = "info", notice = "notice", warn = "warn", err = "error",
    crit = "crit", alert = "alert", emerg = "emerg" } do
    log[name] = function(...) emit(level, 3, ...) end
  end
  log.inspect = setmetatable({ on = function() end, off = function() end }, { __call = function(_, ...)
    if not request.current then return end
    local parts = {}
    for index = 1, select("#", ...) do parts[index] = inspect(select(index, ...), INSPECT_DEPTH) end
    emit("notice", 3, table.concat(parts, " "))
  end })
  log.set_serialize_value = function() end
  log.deprecation = setmetatable({}, { __call = function() end })
  log.new = function(name) return logger(name) end
  log.set_format = function() end
  log.serialize = function()
    local r = request.get()
    return { request = { method = r.method, uri = r.path, headers = ngx.req.get_headers(), querystring = {} },
      response = { status = r.status, headers = {} }, client_ip = r.client_ip, started_at = r.start_time * 1000,
      service = r.service, route = r.route, consumer = r.ctx.authenticated_consumer,
      latencies = { kong = 0, proxy = 0, request = 0 } }
  end
  return setmetatable(log, { __call = function(_, ...) emit("notice", 3, ...) end })
end
M.logger = logger

local function args_of(r) return ngx.decode_args(r.query) end

-- In Kong 3.9, a plugin may allow a body in a file, up to a size. 0 allows any size.
local function get_raw_body(max_file_size)
  local body = request.get().body
  if not request.is_body_in_file() then return body end
  if not max_file_size or host.version_num < 3009000 then
    return nil, "request body did not fit into client body buffer, consider raising 'client_body_buffer_size'"
  end
  if max_file_size > 0 and #body > max_file_size then
    return nil, string.format("request body file too big: %d > %d", #body, max_file_size)
  end
  return body
end

local function parse_body(r, mimetype, max_file_size)
  local body, err = get_raw_body(max_file_size)
  if not body then return nil, err end
  local kind = mimetype or first(r.headers["content-type"]) or ""
  if kind:find("application/json", 1, true) then
    local ok, value = pcall(host.json_decode, r.body)
    if not ok then return nil, "invalid json body" end
    return value, nil, "application/json"
  elseif kind:find("application/x-www-form-urlencoded", 1, true) then
    return ngx.decode_args(r.body), nil, "application/x-www-form-urlencoded"
  end
  return nil, "unsupported content type '" .. kind .. "'"
end

-- Kong rejects a header without a value. The error names the line of the plugin.
local function check_header(name, value)
  if value == nil and request.current then
    local expected = "array of string, string, number or boolean"
    error(string.format("invalid header value for %q: got nil, expected %s", tostring(name), expected), 3)
  end
end

-- Later plugins see the header as if the client had sent it.
local function set_upstream_header(name, value)
  local r = request.get()
  check_header(name, value)
  local values = type(value) == "table" and { unpack(value) } or { tostring(value) }
  r.upstream.headers[lower(name)] = values
  r.headers[lower(name)] = values
end

local function set_upstream_body(body)
  local r = request.get()
  r.upstream.body = body
  r.body = body
end

local function exit(status, body, headers)
  local r = request.get()
  r.status, r.source = status, "exit"
  for name, value in pairs(headers or {}) do ngx.set_response_header(r, name, value) end
  if type(body) == "table" then
    body = host.json_encode(body)
    if not r.resp_headers["content-type"] then
      ngx.set_response_header(r, "Content-Type", "application/json; charset=utf-8")
    end
  end
  r.response_body, r.exited = body or "", true
  if r.can_yield then coroutine.yield("exit") end
end

local MESSAGES = { [400] = "Bad request", [401] = "Unauthorized", [403] = "Forbidden", [404] = "Not found",
  [405] = "Method not allowed", [413] = "Payload too large", [429] = "Too many requests",
  [500] = "An unexpected error occurred", [502] = "An invalid response was received from the upstream server",
  [503] = "The upstream server is currently unavailable", [504] = "The upstream server is timing out" }

-- The PDK for a configuration. Parts that only exist later (db, cache, timer) are added by the caller.
function M.new(configuration)
  local kong = {
    version = host.version, version_num = host.version_num, configuration = setmetatable({}, { __index = function(_, key) return configuration[key] end }),
   
    pdk_major_version = 1, pdk_version = "1.0.0", log = logger(),
  }
  kong.ctx = {
    shared = setmetatable({}, {
      __index = function(_, key) return request.get().shared[key] end,
      __newindex = function(_, key, value) request.get().shared[key] = value end,
    }),
    plugin = setmetatable({}, {
      __index = function(_, key) return request.get().plugin_ctx[key] end,
      __newindex = function(_, key, value) request.get().plugin_ctx[key] = value end,
    }),
    keys = {},
  }
  kong.request = {
    get_scheme = function() return request.get().scheme end, get_host = function() return request.get().host end,
    get_port = function() return request.get().port end, get_method = function() return request.get().method end,
    get_forwarded_scheme = function() return request.get().scheme end,
    get_forwarded_host = function() return request.get().host end,
    get_forwarded_port = function() return request.get().port end,
    get_forwarded_path = function() return request.get().path end,
    get_forwarded_prefix = function() return nil end, get_http_version = function() return 1.1 end,
    get_path = function() return request.get().path end, get_raw_path = function() return request.get().path end,
    get_path_with_query = function()
      local r = request.get()
      return r.query ~= "" and (r.path .. "?" .. r.query) or r.path
    end,
    get_raw_query = function() return request.get().query end,
    get_query_arg = function(name)
      local value = args_of(request.get())[name]
      return type(value) == "table" and value[1] or value
    end,
    get_query = function() return args_of(request.get()) end,
    get_header = function(name) return first(request.get().headers[lower(name)]) end,
    get_headers = function() return ngx.req.get_headers() end,
    get_raw_body = get_raw_body,
    get_body = function(mimetype, _, max_file_size) return parse_body(request.get(), mimetype, max_file_size) end,
    get_start_time = function() return math.floor(request.get().start_time * 1000) end,
    get_uri_captures = function() return { named = {}, unnamed = {} } end,
  }
  kong.client = {
    get_ip = function() return request.get().client_ip end,
    get_forwarded_ip = function() return request.get().client_ip end,
    get_port = function() return request.get().client_port end,
    get_forwarded_port = function() return request.get().client_port end,
    get_consumer = function() return request.get().ctx.authenticated_consumer end,
    get_credential = function() return request.get().ctx.authenticated_credential end,
    get_protocol = function() return request.get().scheme end,
    authenticate = function(consumer, credential)
      local r = request.get()
      r.ctx.authenticated_consumer, r.ctx.authenticated_credential = consumer, credential
    end,
    load_consumer = function(id) return kong.db.consumers:select({ id = id }) end,
  }
  kong.router = {
    get_route = function() return request.get().route end, get_service = function() return request.get().service end,
  }
  local upstream = function() return request.get().upstream end
  kong.service = {
    set_target = function(name, port) upstream().host, upstream().port = name, port end,
    set_upstream = function(name) upstream().host = name return true end,
    set_timeouts = function() end, set_retries = function() end, set_tls_verify = function() end,
    request = {
      set_scheme = function(value) upstream().scheme = value end, set_path = function(value) upstream().path = value end,
      set_raw_query = function(value) upstream().query = value end,
      set_query = function(args) upstream().query = ngx.encode_args(args) end,
      set_method = function(value) upstream().method = value end,
      set_header = set_upstream_header,
      add_header = function(name, value)
        local values = request.get().headers[lower(name)] or {}
        check_header(name, value)
        table.insert(values, tostring(value))
        set_upstream_header(name, values)
      end,
      clear_header = function(name)
        request.get().headers[lower(name)] = nil
        upstream().headers[lower(name)] = nil
        upstream().cleared[lower(name)] = true
      end,
      set_headers = function(headers)
        for name, value in pairs(headers) do set_upstream_header(name, value) end
      end,
      set_raw_body = set_upstream_body,
      set_body = function(args, mimetype)
        local kind = mimetype or first(request.get().headers["content-type"]) or "application/json"
        local is_form = kind:find("application/x-www-form-urlencoded", 1, true)
        set_upstream_body(is_form and ngx.encode_args(args) or host.json_encode(args))
        set_upstream_header("content-type", kind)
        return true
      end,
      disable_tls = function() end, enable_buffering = function() end,
    },
    response = {
      get_status = function() return request.get().upstream_status end,
      get_header = function(name)
        local entry = request.get().resp_headers[lower(name)]
        return entry and first(entry.values)
      end,
      get_headers = function() return kong.response.get_headers() end,
      get_raw_body = function() return request.get().response_body end,
      get_body = function() return host.json_decode(request.get().response_body or "null") end,
    },
  }
  kong.response = {
    get_status = function() return request.get().status end, set_status = function(value) request.get().status = value end,
    get_header = function(name)
      local entry = request.get().resp_headers[lower(name)]
      return entry and first(entry.values)
    end,
    get_headers = function()
      local out = {}
      for key, entry in pairs(request.get().resp_headers) do
        out[key] = #entry.values == 1 and entry.values[1] or entry.values
      end
      return out
    end,
    get_source = function()
      local r = request.get()
      return r.source or ((r.failed or r.internal_error) and "error" or "service")
    end,
    set_header = function(name, value)
      check_header(name, value)
      ngx.set_response_header(request.get(), name, value)
    end,
    add_header = function(name, value)
      check_header(name, value)
      local entry = request.get().resp_headers[lower(name)]
      if entry then table.insert(entry.values, tostring(value))
      else ngx.set_response_header(request.get(), name, value) end
    end,
    clear_header = function(name) ngx.set_response_header(request.get(), name, nil) end,
    set_headers = function(headers)
      for name, value in pairs(headers) do ngx.set_response_header(request.get(), name, value) end
    end,
    get_raw_body = function() return request.get().arg and request.get().arg[1] or request.get().response_body end,
    set_raw_body = function(body)
      local r = request.get()
      if r.arg then r.arg[1] = body else r.response_body = body end
    end,
    exit = function(status, body, headers) return exit(status, body, headers) end,
    error = function(status, message, headers)
      local r = request.get()
      ngx.set_response_header(r, "Content-Type", "application/json; charset=utf-8")
      return exit(status, '{\n  "message":' .. host.json_encode(message or MESSAGES[status] or "Error")
        .. ',\n  "request_id":"' .. r.request_id .. '"\n}', headers)
    end,
  }
  kong.node = { get_id = host.node_id, get_memory_stats = function() return {} end, get_hostname = host.hostname }
  kong.cluster = { get_id = function() return nil, "not available" end }
  kong.ip = { is_trusted = function() return false end }
  kong.nginx = { get_subsystem = function() return "http" end, get_tls1_version_str = function() return "TLSv1.2" end }
  kong.table = {
    new = function() return {} end, clear = function(t) for key in pairs(t) do t[key] = nil end end,
    merge = function(a, b)
      local out = {}
      for key, value in pairs(a or {}) do out[key] = value end
      for key, value in pairs(b or {}) do out[key] = value end
      return out
    end,
  }
  kong.vault = { get = function() return nil, "not available" end, is_reference = function(v)
    return type(v) == "string" and v:sub(1, 9) == "{vault://" end }
  kong.plugin = { get_id = function() return request.get().plugin_id end }
  kong.tracing = require "kong.pdk.tracing"
  kong.telemetry = { log = function() return true end }
  return kong
end

return M
