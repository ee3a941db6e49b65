# shellcheck shell=bash
# An encrypted cluster, and its administrator's login.
start_cluster --members 1 --nodes 1
SERVER=$(list_addresses grpc)
export SERVER
