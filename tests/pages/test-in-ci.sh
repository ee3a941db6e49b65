# shellcheck shell=bash
# A plugin, and Kong in PATH.

PATH=$(dirname "$KONG"):$PATH
kctl plugin new hello
