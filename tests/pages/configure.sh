# shellcheck shell=bash
# The service shop has the route orders, with traffic. rate-guard is installed, and not configured.

start_cluster --members 1 --nodes 2
add_route shop orders
kctl plugin new rate-guard
kctl plugin install ./rate-guard --all-nodes
start_traffic /orders
