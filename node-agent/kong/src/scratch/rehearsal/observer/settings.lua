-- Knows the settings of the node's Kong, and notes when a plugin reads one that differs here.
local records = require "kctl.records"
local sources = require "kctl.sources"
local spy = require "kctl.spy"

local settings = {}

-- Returns nil if no Kong has started in that prefix, as for `kctl plugin try`.
local function read_settings(prefix)
  local file = io.open(prefix .. "/.kong_env")
  if not file then
    return nil
  end
  local values = {}
  for line in file:lines() do
    local key, value = line:match("^(%S+) = (.*)$")
    values[key or ""] = value
  end
  file:close()
  return values
end

local of_node = read_settings(SETUP.node_prefix)
local own = read_settings(ngx.config.prefix()) or {}

function settings.get_of_node(key)
  return of_node and of_node[key] or ""
end

local function note_setting(caller)
  local source = caller and debug.getinfo(caller, "S").source
  -- A schema's checks decide only whether Kong starts.
  if sources.files[source] and not source:find("schema%.lua$") then
    records.add_need("setting")
  end
end

local function find_note(_, key)
  -- Kong derives tables such as `admin_listeners`, which the file cannot hold.
  local differs = tostring(key):find("_listen") or (of_node and of_node[key] ~= own[key])
  return differs and note_setting
end

function settings.observe_pdk()
  spy.on_properties(kong.configuration, setmetatable({}, { __index = find_note }))
end

return settings
