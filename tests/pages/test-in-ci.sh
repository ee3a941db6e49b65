# shellcheck shell=bash
# A plugin, and Kong in PATH.

PATH=$PATH:$(dirname "$KONG")
kctl plugin new hello
