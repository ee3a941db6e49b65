# shellcheck shell=bash
# Two plugins, a library, and a Kong that tests them. tests/scripts/image builds the page's Dockerfile.
PATH=$(dirname "$KONG"):$PATH
mkdir -p plugins/lua-acme
(cd plugins && kctl plugin new guard && kctl plugin new stamp)
sed -i '1i require "acme"' plugins/stamp/kong/plugins/stamp/handler.lua

echo 'return {}' >plugins/lua-acme/acme.lua
cat >plugins/lua-acme/acme-1.0-1.rockspec <<ROCKSPEC
package = "acme"
version = "1.0-1"
source = { url = "file:///acme" }
build = { type = "builtin", modules = { acme = "acme.lua" } }
ROCKSPEC
