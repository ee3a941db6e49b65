-- Replaces kong/runloop/plugin_servers: handlers and schemas of the plugins that plugin servers run.
local host = require "kong.standin.host"

local M = { schemas = {} }

-- The handler of an external plugin; nil if no server has it, and an error if they cannot be asked.
function M.load_plugin(name)
  local found, complaint = host.external_plugin(name)
  if not found then return nil, complaint end

  M.schemas[name] = found.Schema
  local handler = { PRIORITY = found.Priority, VERSION = found.Version }
  function handler:access(config)
    local status, err = host.call_plugin_server(found.Socket, { config = config, headers = kong.request.get_headers() })
    if status then return kong.response.exit(status) end
    if not err then return end
    -- Before 3.8, the request goes on without the plugin.
    if host.version_num >= 3008000 then error(err) end
    kong.log.err(err)
  end
  return handler
end

return M
