# shellcheck shell=bash
# A cluster, and two versions of a plugin's executable.

# `plugin-server` imitates a plugin in Go, and reads its version from its own last line. A real Kong can load it, but cannot
# send requests to it. So the page's configuration is not run.
build_plugin() { # build_plugin VERSION FILE
    install -D "$(dirname "$(realpath "$(type -P kctl)")")/plugin-server" "$2"
    printf '\n%s \n' "$1" >>"$2"
}

start_cluster --members 1 --nodes 2
build_plugin 1.0.0 my-auth
build_plugin 1.1.0 next/my-auth
