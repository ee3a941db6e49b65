# shellcheck shell=bash
# Change 3 is an upgrade that throws for clients without a header. These clients arrive after the rollout.

start_cluster --members 1 --nodes 2
add_route shop orders
kctl plugin new rate-guard
kctl plugin install ./rate-guard --all-nodes
kctl config set rate-guard --route orders --yes

cat >rate-guard/kong/plugins/rate-guard/handler.lua <<'LUA'
local Handler = { PRIORITY = 870, VERSION = "0.2.0" }

function Handler:access(conf)
  local tenant = kong.request.get_header("x-tenant")
  kong.response.set_header(conf.header, tenant:lower())
end

return Handler
LUA
kctl plugin install ./rate-guard --all-nodes --no-traffic-check

start_traffic /orders
for node in kong-1 kong-2; do
    until [[ $(kctl doctor --node "$node") == *PLUGIN_THROWS* ]]; do sleep 0.5; done
done

# The page says that errors can stay listed for a minute, so the status after the undo gets that long.
kctl() {
    if [[ $1 == undo ]]; then
        touch undone
    elif [[ $1 == status && -e undone ]]; then
        local deadline=$((SECONDS + 60))
        while [[ $(command kctl status) != "✔ Nothing"* ]] && ((SECONDS < deadline)); do sleep 0.5; done
    fi
    run_kctl "$@"
}
