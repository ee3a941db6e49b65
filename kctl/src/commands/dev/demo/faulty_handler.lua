-- The demo's bad upgrade: greets the user by name, and forgets that the name may be missing.
local HelloHandler = {
  PRIORITY = 860,
  VERSION = "1.1.0",
}

function HelloHandler:access(conf)
  local user = kong.request.get_header("x-user")
  kong.response.set_header(conf.header, conf.greeting .. " to " .. user)
end

return HelloHandler
