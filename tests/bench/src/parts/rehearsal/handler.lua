-- Reads as much of a request as a usual plugin, so that the rehearsal has inputs to vary.
local Handler = { PRIORITY = 801, VERSION = "RELEASE" }

function Handler:access()
  if kong.request.get_method() == "OPTIONS" then
    return
  end

  local authorization = kong.request.get_header("authorization") or ""
  if not authorization:match("^Bearer (.+)$") then
    return kong.response.exit(401, { message = "no token" })
  end

  local tenant = kong.request.get_header("x-tenant")
  if tenant then
    kong.service.request.set_header("x-shard", #tenant % 4)
  end

  local limit = tonumber(kong.request.get_query_arg("limit") or 20)
  if not limit or limit > 100 then
    return kong.response.exit(400, { message = "bad limit" })
  end

  local body = kong.request.get_body()
  if type(body) == "table" and type(body.order) == "string" then
    kong.ctx.plugin.order_NUMBER = body.order
  end
end

function Handler:header_filter(conf)
  kong.response.set_header(conf.header, "VALUE")
  if kong.response.get_status() >= 500 then
    kong.response.set_header("cache-control", "no-store")
  end
end

return Handler
