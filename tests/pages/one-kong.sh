# shellcheck shell=bash
# A Kong with the route `orders` and traffic, whose agent and member have ended, and a plugin's sources.
start_cluster --members 1 --nodes 1 --no-restart
add_route shop orders
export PROXY=${PROXIES[0]}
for pid in $(jq '.nodes[].agent_pid, .members[].pid' "$DEV/dev.json"); do
    kill "$pid"
    while kill -0 "$pid"; do sleep 0.1; done
done

# Other Kongs may run on this machine, so name this one. kctl remembers it.
PATH=$(dirname "$(jq -r '.nodes[0].kong' "$DEV/dev.json")"):$PATH
export KCTL_LOCAL_DIR=$HOME/local
kctl status --local --conf "$(jq -r '.nodes[0].conf' "$DEV/dev.json")"
kctl plugin new rate-guard
start_traffic /orders
