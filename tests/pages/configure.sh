# shellcheck shell=bash
# The service shop has the route orders, and no plugin is configured.

start_cluster --members 1 --nodes 2
add_route shop orders
