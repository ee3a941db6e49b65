# shellcheck shell=bash
# A cluster of Kong 3.4, with a plugin that requires a module which Kong 3.9 has moved.

# The page needs that version, so the cluster always has stand-ins. Only `plugin try` uses the Kong of the tests.
DEV=$(kctl dev --kong-version 3.4.2 --members 1 --nodes 2 --detach)
on_exit 'kctl dev down --dir "$DEV"'
export KCTL_CONFIG=$DEV/kctl.toml
PATH=$(dirname "$KONG"):$PATH

kctl plugin new tracer
sed -i '1i local propagation = require "kong.tracing.propagation"' tracer/kong/plugins/tracer/handler.lua
kctl plugin install ./tracer --all-nodes
