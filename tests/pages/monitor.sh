# shellcheck shell=bash
# An encrypted cluster with two live nodes, and its administrator's login.
start_cluster --members 1 --nodes 2
MEMBER=$(list_addresses http)
export MEMBER=${MEMBER#*://}
