# shellcheck shell=bash
# Two nodes that serve traffic with two plugins, which were installed and configured without kctl.

start_cluster --members 1 --nodes 2
kctl plugin new rate-guard
kctl plugin new audit-log

# The layout of a LuaRocks tree.
tree=$HOME/luarocks/share/lua/5.1
mkdir -p "$tree"
cp -r audit-log/kong "$tree"

kong=$(jq -r '.nodes[0].kong' "$DEV/plan.json")
for node in "$DEV"/nodes/*; do
    sed -i 's/^plugins = .*/plugins = bundled,audit-log,rate-guard/' "$node/kong.conf"
    echo "lua_package_path = $HOME/rate-guard/?.lua;$tree/?.lua;;" >>"$node/kong.conf"
    "$kong" reload -c "$node/kong.conf" -p "$node/prefix"
    until kctl node get "${node##*/}" -o json | jq -e '[.found[] | select(.loaded and .digest != "")] | length == 2'; do
        sleep 0.5
    done
done

add_route shop cart
# An old worker, which lacks the plugins, may still answer.
until curl -fsS "$ADMIN/plugins" -d name=audit-log; do sleep 0.2; done
until curl -fsS "$ADMIN/routes/cart/plugins" -d name=rate-guard -d config.header=X-Guard; do sleep 0.2; done
start_traffic /cart
