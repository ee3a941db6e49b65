# shellcheck shell=bash
# A cluster with a plugin, and a copy of its member's file that names an empty data directory.
start_cluster --members 1 --nodes 2 --no-restart
kctl plugin new rate-guard
kctl plugin install ./rate-guard --all-nodes
sed "s,^data_dir = .*,data_dir = \"$HOME/kctl-control-plane\"," "$DEV/members/1/member.toml" >member.toml

# Stands in for the start of the unit: replaces the member with the restored one, logs in, and waits until both agents have called it.
systemctl() {
    local former
    former=$(jq '.members[0].pid' "$DEV/dev.json")
    kill "$former"
    while kill -0 "$former"; do sleep 0.1; done

    env kctl control-plane --config member.toml &
    on_exit "kill $!; wait $!"
    until kctl auth login <kctl-control-plane/admin-token; do sleep 0.2; done
    until [ "$(kctl node list | grep -c Refused)" = 2 ]; do sleep 0.2; done
} >member.log 2>&1
