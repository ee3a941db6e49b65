# shellcheck shell=bash
# A machine with Kong in PATH.

PATH=$(dirname "$KONG"):$PATH
