#!/usr/bin/env bash
# Becomes the stand-in for `kong docker-start`, and runs any other command as given.
set -eu

export KONG_NGINX_DAEMON=${KONG_NGINX_DAEMON:-off}
[ "$*" = "kong docker-start" ] || exec "$@"

kong prepare -p "$KONG_PREFIX"
exec nginx -p "$KONG_PREFIX" -c nginx.conf
