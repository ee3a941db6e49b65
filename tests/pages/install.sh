# shellcheck shell=bash
# The page's commands that can run need only kctl.
