# shellcheck shell=bash
# A cluster to back up. tests/scripts/package upgrades the packages.
start_cluster --members 3 --nodes 1
