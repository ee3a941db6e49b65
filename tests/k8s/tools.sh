# shellcheck shell=bash
# Installs the programs that tests/kubernetes needs: from Debian's packages, and from conda-forge into target/tools.

tools=$PWD/target/tools

from_debian() { # from_debian PACKAGE...
    local package missing=()
    for package; do
        [ "$(dpkg-query -Wf '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
    done
    [ ${#missing[@]} -gt 0 ] || return 0

    [ "$(id -u)" = 0 ] || { echo "install these packages of Debian: ${missing[*]}" >&2; exit 1; }
    apt-get -qq update >/dev/null
    DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends "${missing[@]}" >/dev/null
}

from_conda() { # from_conda DIRECTORY PACKAGE...
    local directory=$tools/$1 attempt
    shift
    [ "$(cat "$directory/packages" 2>/dev/null)" != "$*" ] || return 0

    command -v micromamba >/dev/null || { echo "install micromamba; it fetches $*" >&2; exit 1; }
    for attempt in 1 2 3; do
        rm -rf "$directory"
        if timeout 300 micromamba create --quiet --yes --prefix "$directory" --override-channels -c conda-forge "$@"; then
            echo "$*" >"$directory/packages"
            return
        fi
        echo "attempt $attempt of 3 to install $* failed" >&2
    done
    exit 1
}

install_helm() {
    from_debian python3-yaml
    from_conda helm kubernetes-helm
    PATH=$tools/helm/bin:$PATH
}

install_kubernetes() {
    # Docker brings containerd and runc, and a second package of them could replace it.
    from_debian containernetworking-plugins iproute2 iptables openssl
    from_conda kubernetes kubernetes-{server,node,client}=1.34 coredns etcd
}
