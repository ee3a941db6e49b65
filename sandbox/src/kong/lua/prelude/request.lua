-- Replaces resty/core/ctx.lua of OpenResty: the request that is being processed, if any.
local M = { current = nil }

--@68
function M.get()
  if M.current == nil then
--@71
    error("no request found")
  end
  return M.current
end

local BYTES_PER_UNIT = { [""] = 1, k = 1024, m = 1024 * 1024 }

-- Whether nginx would keep the client's body in a file, because it exceeds the buffer.
function M.is_body_in_file()
  local r = M.get()
  if r.upstream.body or r.phase == "admin_api" then return false end
  local size = kong.configuration.nginx_http_client_body_buffer_size or "8k"
  local count, unit = size:lower():match("^(%d+)([km]?)")
  return #r.body > count * BYTES_PER_UNIT[unit]
end

return M
