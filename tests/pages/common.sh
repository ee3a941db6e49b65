# shellcheck shell=bash
# Functions for the scripts beside this one. NAME.sh creates what the manual's page NAME.md assumes, and the test `manual::`
# then runs the page's commands in the same shell.

clean_up_commands=:
trap 'set +e; eval "$clean_up_commands"' EXIT

# Runs a command when the page ends, before the commands that were added earlier.
on_exit() { # on_exit COMMAND
    clean_up_commands="$1; $clean_up_commands"
}

# Runs kctl. So that a page can show whole outputs, this hides what only a busy machine causes: lines of progress, doubts about
# a few slow answers, and ages of minutes instead of seconds.
run_kctl() {
    case "$1 ${2-}" in
    "plugin install" | "plugin upgrade" | "plugin remove" | "plugin disable" | "config set" | "config delete" | "node adopt" | \
        "operation promote" | "apply "* | "undo "*)
        command kctl "$@" 2>&1 | sed -e '/^… /d' -e '/traffic: too few requests to tell from chance/d'
        ;;
    "history " | "status "*) command kctl "$@" | sed -E 's/ ([0-9]+)m / \1s /' ;;
    *) command kctl "$@" ;;
    esac
}

kctl() {
    run_kctl "$@"
}
export -f run_kctl kctl

# Starts a cluster and points kctl at it. Sets DEV to its directory, ADMIN to an Admin API and PROXIES to every node's proxy.
start_cluster() { # start_cluster [OPTION OF kctl dev]...
    DEV=$(kctl dev --detach "$@")
    on_exit 'kctl dev down --dir "$DEV"'
    export KCTL_CONFIG=$DEV/kctl.toml
    ADMIN=$(list_addresses admin | sed -n 1p)
    mapfile -t PROXIES < <(list_addresses proxy)
}

list_addresses() { # list_addresses KEY
    awk -F'"' -v key="$1" '$2 == key { print $4 }' "$DEV/dev.json"
}

# Creates the route /ROUTE, and waits until every node serves it. The service is Kong's own status page, which answers with 200.
add_route() { # add_route SERVICE ROUTE
    local proxy
    curl -fsS -o /dev/null -X PUT "$ADMIN/services/$1" -d "url=$ADMIN/status"
    curl -fsS -o /dev/null -X PUT "$ADMIN/services/$1/routes/$2" -d "paths=/$2"
    for proxy in "${PROXIES[@]}"; do
        until curl -fs -o /dev/null "$proxy/$2"; do sleep 0.2; done
    done
}

# Sends ten requests a second to each node, until the page ends. Returns when a change has earlier traffic to compare with.
start_traffic() { # start_traffic PATH [OPTION OF curl]...
    local proxy
    for proxy in "${PROXIES[@]}"; do
        curl -s --rate 10/s "${@:2}" "$proxy$1?n=[1-3000]" >/dev/null 2>&1 &
        on_exit "kill $!"
    done
    curl -s --rate 10/s "${@:2}" "$proxy$1?n=[1-40]" >/dev/null
}
