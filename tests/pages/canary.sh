# shellcheck shell=bash
# rate-guard 0.1.0 serves a route with traffic, and ./rate-guard has 0.2.0.

start_cluster --members 1 --nodes 2
add_route shop orders
kctl plugin new rate-guard
kctl plugin install ./rate-guard --all-nodes
kctl config set rate-guard header=x-rate-guard --route orders --yes
start_traffic /orders
sed -i 's/0\.1\.0/0.2.0/' rate-guard/kong/plugins/rate-guard/handler.lua

# Acts as the reader: presses Ctrl-C when the install has paused, and sets CANARY.
kctl() {
    if [[ $* != *--pause-after* ]]; then
        run_kctl "$@"
        return
    fi
    local install proxy code=0 deadline=$((SECONDS + 120))
    env kctl "$@" >install.log 2>&1 &
    install=$!
    while kill -0 "$install" && ((SECONDS < deadline)) && ! grep -qs 'kctl operation promote' install.log; do sleep 0.2; done
    kill -INT "$install" || true
    wait "$install" || code=$?
    # The page ends where the reader presses the keys.
    sed -e '/^… /d' -e '/^no longer watching/,$d' install.log
    for proxy in "${PROXIES[@]}"; do
        if [[ $(curl -si "$proxy/orders") == *"rate-guard: 0.2.0"* ]]; then export CANARY=$proxy; fi
    done
    return "$code"
}
