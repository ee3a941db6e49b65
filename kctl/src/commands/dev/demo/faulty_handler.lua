-- The demo's bad upgrade: logs the user's name, and forgets that the name may be missing.
local HelloHandler = {
  PRIORITY = 860,
  VERSION = "1.1.0",
}

function HelloHandler:access()
  local user = kong.request.get_header("x-user")
  kong.log.info("greeting " .. user)
end

function HelloHandler:header_filter(conf)
  kong.response.set_header(conf.header, conf.greeting)
end

return HelloHandler
