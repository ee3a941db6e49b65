# shellcheck shell=bash
# A plugin for the linter. The page's other commands need Konnect.
kctl plugin new rate-guard
