# shellcheck shell=bash
# Installs the programs that tests need: from Debian's packages, and from conda-forge into target/tools.

tools=$PWD/target/tools

update_apt() {
    [ -n "${apt_fresh:-}" ] || apt-get -qq update >/dev/null
    apt_fresh=1
}

from_debian() { # from_debian PACKAGE...
    local package missing=()
    for package; do
        [ "$(dpkg-query -Wf '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
    done
    [ ${#missing[@]} -gt 0 ] || return 0

    [ "$(id -u)" = 0 ] || { echo "install these packages of Debian: ${missing[*]}" >&2; exit 1; }
    update_apt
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

need() { # need COMMAND PACKAGE WHY
    command -v "$1" >/dev/null 2>&1 && return
    if [ "$(id -u)" = 0 ] && [ -e /etc/debian_version ]; then
        from_debian "$2"
    else
        echo "missing: $1 ($3); install it with your package manager" >&2
        [ "${KCTL_TESTS_STRICT:-0}" = 0 ] || exit 1
    fi
}

install_for_tests() {
    need cc gcc "LuaJIT is compiled"
    need make make "LuaJIT is compiled"
    need luarocks luarocks "packed plugins are installed with it"
    need ip iproute2 "simulated hosts are network namespaces"
    need mkfs.ext4 e2fsprogs "power cuts are tested on a disk image"
    need minisign minisign "signatures are compared with it"
    need openssl openssl "company authorities are made with it"
    need curl curl "the commands of the manual use it"
    need jq jq "the commands of the manual use it"
    need git git "rockspecs name repositories"
    need chromedriver chromium-driver "the dashboard is tested in Chromium"
    need faketime faketime "clocks are moved with it"

    # Installing Debian's package would start a Prometheus, so it is only unpacked. Since Debian 13, promtool has its own.
    PATH=$PATH:$tools/promtool/usr/bin
    if ! command -v promtool >/dev/null && [ "$(id -u)" = 0 ] && [ -e /etc/debian_version ]; then
        update_apt
        mkdir -p "$tools/promtool"
        (
            cd "$tools/promtool"
            apt-get -qq download promtool 2>/dev/null || apt-get -qq download prometheus
            dpkg-deb --extract ./*.deb . && rm ./*.deb
        )
    fi
    need promtool prometheus "alert rules are tested with it"
}
