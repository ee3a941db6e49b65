# shellcheck shell=bash
# The route /orders runs tenant 1.0.0. ./tenant holds 1.1.0, which throws if a request has no X-Tenant header.

write_tenant() { # write_tenant VERSION EXPRESSION
    cat >tenant/kong/plugins/tenant/handler.lua <<LUA
local Handler = { PRIORITY = 870, VERSION = "$1" }

function Handler:access(conf)
  local id = kong.request.get_header("x-tenant")
  kong.service.request.set_header(conf.header, $2)
end

return Handler
LUA
}

start_cluster --members 1 --nodes 2
add_route shop orders
kctl plugin new tenant
rm tenant/*.rockspec
write_tenant 1.0.0 'id or "public"'
kctl plugin install ./tenant --all-nodes
kctl config set tenant --route orders --yes
write_tenant 1.1.0 'id:lower()'
