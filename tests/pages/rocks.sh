# shellcheck shell=bash
# A cluster without plugins.

start_cluster --members 1 --nodes 2
