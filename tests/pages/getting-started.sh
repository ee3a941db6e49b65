# shellcheck shell=bash
# The page assumes nothing: it starts and stops its own cluster.
