# shellcheck shell=bash
# rate-guard 0.1.0 is configured on one route with traffic.

start_cluster --members 1 --nodes 2
add_route shop orders
kctl plugin new rate-guard
kctl plugin install ./rate-guard --all-nodes
kctl config set rate-guard --route orders --yes
start_traffic /orders
