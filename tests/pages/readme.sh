# shellcheck shell=bash
# The route /orders has traffic, and runs tenant 1.0.0. ./tenant-1.1 adds a header, and ./tenant-1.2 throws if a request has no
# X-Tenant header.

write_tenant() { # write_tenant VERSION STATEMENT
    local directory=tenant-${1%.0}
    cp -r tenant "$directory"
    cat >"$directory/kong/plugins/tenant/handler.lua" <<LUA
local Handler = { PRIORITY = 870, VERSION = "$1" }

function Handler:access(conf)
  local id = kong.request.get_header("x-tenant")
  $2
end

return Handler
LUA
}

start_cluster --members 1 --nodes 2
add_route shop orders
kctl plugin new tenant
rm tenant/*.rockspec
write_tenant 1.0.0 'kong.ctx.shared.tenant = id'
write_tenant 1.1.0 'kong.response.set_header(conf.header, id or "public")'
write_tenant 1.2.0 'kong.ctx.shared.tenant = id:lower(); kong.response.set_header(conf.header, id)'
kctl plugin install ./tenant-1.0 --all-nodes
kctl config set tenant --route orders --yes
start_traffic /orders
