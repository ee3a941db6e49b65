# shellcheck shell=bash
# A machine with Kong in PATH.

PATH=$PATH:$(dirname "$KONG")
