//! `kctl cluster init` and `kctl node init`, on empty machines without systemd.
//!
//! Each machine is a set of namespaces with its own `/etc` and `/var/lib`. Machine N has the host
//! name `mN` and the address 10.99.0.N, and `machines.sh(N, …)` runs a shell command on it as root.

use std::collections::BTreeSet;

use kctl_net::tls::Token;
use kctl_tests::machines::Machines;
use kctl_tests::machines::Source::{Archive, CargoInstall};
use kctl_tests::until;
use serde_json::Value;

use crate::fixtures::output::assert_contains;

const INIT_FIRST_MEMBER: &str = "kctl cluster init --address 10.99.0.1";
const MEMBER: &str = "kctl-control-plane";
const AGENT: &str = "kctl-node-agent";
const CONF: &str = "/etc/kong/kong.conf";

fn sh_json(machines: &Machines, machine: u8, command: &str) -> Value {
    serde_json::from_str(&machines.sh(machine, &format!("{command} -o json")).ok()).unwrap()
}

/// The printed line that starts with `start`.
fn find_line(stdout: &str, start: &str) -> String {
    stdout
        .lines()
        .map(str::trim)
        .find(|command| command.starts_with(start))
        .unwrap()
        .to_owned()
}

/// The join token at the end of a printed command.
fn token_of(command: &str) -> &str {
    command.split_whitespace().last().unwrap()
}

/// The kinds of the steps that an `init` reports.
fn actions(report: &Value) -> Vec<&str> {
    report["steps"]
        .as_array()
        .unwrap()
        .iter()
        .map(|step| step["action"].as_str().unwrap())
        .collect()
}

/// Checks that the command fails with `code`, and leaves the machine as it was.
#[track_caller]
fn assert_rejected(machines: &Machines, machine: u8, command: &str, code: &str) {
    let before = machines.footprint(machine);
    machines.sh(machine, command).fails_with(code);
    assert_eq!(machines.footprint(machine), before, "{command}");
}

fn stop_daemon(machines: &Machines, machine: u8, program: &str) {
    let pid = machines.processes(machine, program).remove(0);
    machines.sh(machine, &format!("kill {pid}")).ok();
    until("the daemon to end", || {
        (machines.sh(machine, &format!("test -e /proc/{pid}")).code != 0).then_some(())
    });
}

#[test]
fn the_printed_commands_lead_from_empty_machines_to_a_running_plugin() {
    let Some(machines) = Machines::boot(&[CargoInstall, Archive, Archive, Archive, Archive]) else {
        return;
    };
    let machines = &machines;
    machines.start_kong(3, CONF);
    machines.start_kong(4, CONF);
    machines.start_kong(5, CONF);

    // Two members join at the same time. Machine 3 is a member and a node.
    let stdout = machines.sh(1, INIT_FIRST_MEMBER).ok();
    let join_member = find_line(&stdout, "kctl cluster init");
    let join_node = find_line(&stdout, "kctl node init");
    assert!(
        stdout.contains("nothing restarts kctl-control-plane"),
        "{stdout}"
    );

    std::thread::scope(|threads| {
        for (machine, command) in [
            (2, &join_member),
            (3, &join_member),
            (3, &join_node),
            (4, &join_node),
            (5, &join_node),
        ] {
            threads.spawn(move || machines.sh(machine, command).ok());
        }
    });

    let members = sh_json(machines, 1, "kctl cluster members");
    let voters = members
        .as_array()
        .unwrap()
        .iter()
        .filter(|member| member["role"] == "voter");
    let addresses: BTreeSet<_> = voters
        .map(|member| member["address"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(
        addresses,
        [1, 2, 3]
            .map(|machine| format!("https://10.99.0.{machine}:7101"))
            .into()
    );

    let output = machines.sh(
        1,
        "cd; kctl plugin new stamp; kctl plugin install ./stamp --all-nodes",
    );
    assert!(
        format!("{}{}", output.stdout, output.stderr).contains("is loaded on 3/3 nodes"),
        "{output:?}"
    );

    for machine in 3..=5 {
        assert_eq!(
            sh_json(machines, 1, &format!("kctl node get m{machine}"))["state"],
            "Live"
        );
        assert_contains(
            &machines.sh(machine, &format!("grep ^plugins {CONF}")).ok(),
            "stamp",
        );
    }

    // Members run as their own user. No token stays in a file, and no file is readable by all.
    for machine in 1..=3 {
        let pid = machines.processes(machine, MEMBER).remove(0);
        let owners = machines
            .sh(
                machine,
                &format!("stat -c %U /proc/{pid} /var/lib/kctl-control-plane"),
            )
            .ok();
        assert_eq!(owners, "kctl\nkctl\n");
    }

    let grep_for_tokens = format!(
        "grep -rlsF -e {} -e {} /etc/kctl /var/lib /var/log || true",
        token_of(&join_member),
        token_of(&join_node)
    );
    for machine in 1..=5 {
        assert_eq!(machines.sh(machine, &grep_for_tokens).ok(), "");
    }
    let find_readable_files = "find ~/.config /var/log/kctl* /etc/kctl -type f -perm /o=r";
    assert_eq!(machines.sh(1, find_readable_files).ok(), "");

    // A Kong that starts right after the command has its group's plugins.
    machines.install_kong(2, CONF);
    assert!(actions(&sh_json(machines, 2, &join_node)).contains(&"prepare"));
    machines
        .sh(
            2,
            &format!("{AGENT} sync --once --config /etc/kctl/agent.toml; grep stamp {CONF}"),
        )
        .ok();

    // A repeat keeps edits, files and processes.
    for (machine, command, program) in [
        (1, INIT_FIRST_MEMBER, MEMBER),
        (2, &join_member, MEMBER),
        (4, &join_node, AGENT),
    ] {
        machines
            .sh(
                machine,
                "for file in /etc/kctl/*.toml; do echo '# mine' >>$file; done",
            )
            .ok();
        let before = (
            machines.footprint(machine),
            machines.processes(machine, program),
        );
        assert_eq!(actions(&sh_json(machines, machine, command))[0], "wait");
        assert_eq!(
            (
                machines.footprint(machine),
                machines.processes(machine, program)
            ),
            before
        );
    }

    // After a reboot the same commands start the daemons again, even with revoked tokens.
    for (machine, command, program) in [(2, &join_member, MEMBER), (4, &join_node, AGENT)] {
        let id = token_of(command).parse::<Token>().unwrap().id();
        machines.sh(1, &format!("kctl auth token revoke {id}")).ok();
        stop_daemon(machines, machine, program);
        assert!(actions(&sh_json(machines, machine, command)).contains(&"start"));
    }
}

#[test]
fn a_member_that_cannot_be_set_up_leaves_the_machine_unchanged() {
    let Some(machines) = Machines::boot(&[Archive, Archive, Archive]) else {
        return;
    };
    let machines = &machines;

    let as_nobody =
        format!("setpriv --reuid 65534 --regid 65534 --clear-groups {INIT_FIRST_MEMBER}");
    assert_rejected(machines, 1, &as_nobody, "ROOT_REQUIRED");
    for host in ["10.99.0.2", "10.99.0.1:7101", "fd00::zz", "::"] {
        assert_rejected(
            machines,
            1,
            &format!("kctl cluster init --address {host}"),
            "ADDRESS_INVALID",
        );
    }
    assert_rejected(
        machines,
        1,
        &format!("{INIT_FIRST_MEMBER} --join-token ''"),
        "TOKEN_MISTYPED",
    );

    // A dry run shows the steps of the real run.
    let footprint = machines.footprint(1);
    let plan = sh_json(machines, 1, &format!("{INIT_FIRST_MEMBER} --dry-run"));
    assert_eq!(machines.footprint(1), footprint);
    let report = sh_json(machines, 1, INIT_FIRST_MEMBER);
    assert_eq!(plan["steps"], report["steps"]);
    let join_member = report["member_command"].as_str().unwrap();
    let join_node = report["node_command"].as_str().unwrap();

    // A second member needs a valid token for members, and a reachable cluster.
    let expired_join = machines.sh(1, "kctl cluster token create --ttl 1ms").ok();
    assert_rejected(machines, 2, &expired_join, "TOKEN_EXPIRED");
    assert_rejected(
        machines,
        2,
        &format!("{} --dry-run", expired_join.trim()),
        "TOKEN_EXPIRED",
    );
    assert_rejected(
        machines,
        2,
        &format!("kctl cluster init --join-token {}", token_of(join_node)),
        "TOKEN_WRONG_PURPOSE",
    );

    machines.hosts.disconnect(1);
    assert_rejected(machines, 2, join_member, "UNREACHABLE");
    machines.hosts.reconnect(1);

    // A member takes three consecutive ports, and Kong has port 8000.
    machines.start_kong(3, CONF);
    assert_rejected(
        machines,
        3,
        "kctl cluster init --address 127.0.0.1 --port 7998",
        "ADDRESS_IN_USE",
    );

    // A host name must resolve. Once it is set up, a member keeps its cluster and its address.
    machines
        .sh(
            3,
            "kctl cluster init --address m3.test --port 7201 --dry-run",
        )
        .fails_with("ADDRESS_INVALID");
    machines
        .sh(
            3,
            "echo 10.99.0.3 m3.test >>/etc/hosts; kctl cluster init --address m3.test --port 7201",
        )
        .ok();
    assert_rejected(machines, 3, join_member, "another cluster");
    assert_rejected(
        machines,
        3,
        "kctl cluster init --address 10.99.0.3",
        "another address",
    );
}

#[test]
fn a_repeat_continues_after_a_failure() {
    let Some(machines) = Machines::boot(&[Archive, Archive]) else {
        return;
    };
    let machines = &machines;
    for machine in [1, 2] {
        machines
            .sh(
                machine,
                &format!("ip address add fd00::{machine}/64 dev eth0 nodad"),
            )
            .ok();
    }
    let first = "kctl cluster init --address fd00::1";
    machines.sh(1, first).ok();

    // The first attempt uses up the token.
    let join_member = machines.sh(1, "kctl cluster token create").ok();
    machines
        .sh(2, &format!("touch /etc/kctl; {join_member}"))
        .fails_with("SETUP_FAILED");
    machines.sh(2, "rm /etc/kctl").ok();
    assert_eq!(
        sh_json(machines, 2, join_member.trim())["address"],
        "https://[fd00::2]:7101"
    );
    assert_rejected(
        machines,
        2,
        "kctl cluster init --address fd00::2",
        "ALREADY_SET_UP",
    );

    // A repeat also restores a lost login.
    machines.sh(1, "rm ~/.config/kctl/config.toml").ok();
    machines
        .sh(1, &format!("{first}; kctl cluster members"))
        .ok();

    // The daemon's own error ends the wait.
    stop_daemon(machines, 2, MEMBER);
    let break_config = "sed -i '1a sealing_key_file = \"/etc/kctl/missing\"' /etc/kctl/member.toml";
    machines
        .sh(2, &format!("{break_config}; {join_member}"))
        .fails_with("exited: sealing_key_file /etc/kctl/missing");
}

#[test]
fn a_node_that_the_cluster_rejects_can_join_once_that_is_corrected() {
    let Some(machines) = Machines::boot(&[Archive, Archive, Archive]) else {
        return;
    };
    let machines = &machines;
    let report = sh_json(machines, 1, INIT_FIRST_MEMBER);
    let join_node = machines
        .sh(1, "kctl node token create --group eu --uses 9")
        .ok();
    let join_node = join_node.trim();

    // Kong must be installed, and a kong.conf in an unusual place must be named.
    assert_rejected(machines, 2, join_node, "KONG_NOT_FOUND");
    machines.start_kong(2, "/opt/edge.conf");
    assert_rejected(machines, 2, join_node, "KONG_NOT_LOCATED");
    let member = token_of(report["member_command"].as_str().unwrap());
    assert_rejected(
        machines,
        2,
        &format!("kctl node init --conf /opt/edge.conf --join-token {member}"),
        "TOKEN_WRONG_PURPOSE",
    );

    let footprint = machines.footprint(2);
    let join_with_conf = format!("{join_node} --conf /opt/edge.conf");
    assert_eq!(
        sh_json(machines, 2, &format!("{join_with_conf} --dry-run"))["kong"]["prefix"],
        "/usr/local/kong"
    );
    assert_eq!(machines.footprint(2), footprint);

    // The token is for the group eu.
    machines
        .sh(2, &join_with_conf.replace(" --group eu", ""))
        .fails_with("WRONG_GROUPING");
    machines.sh(2, &join_with_conf).ok();
    assert_rejected(
        machines,
        2,
        &format!("{join_with_conf} --name other"),
        "ALREADY_SET_UP",
    );

    // The name of another node is rejected. The machine can then join under its own.
    machines.start_kong(3, CONF);
    machines
        .sh(3, &format!("{join_node} --name m2"))
        .fails_with("kctl node approve m2");
    assert_eq!(sh_json(machines, 3, join_node)["node"], "m3");

    let other = "kctl cluster init --address 10.99.0.3";
    assert_rejected(
        machines,
        2,
        sh_json(machines, 3, other)["node_command"]
            .as_str()
            .unwrap(),
        "another cluster",
    );
}

#[test]
fn a_clone_of_an_ephemeral_machine_joins_under_its_own_host_name() {
    let Some(machines) = Machines::boot(&[Archive, Archive, Archive]) else {
        return;
    };
    let machines = &machines;
    machines.sh(1, INIT_FIRST_MEMBER).ok();
    let join_node = machines
        .sh(1, "kctl node token create --uses unlimited")
        .ok();
    machines.start_kong(2, CONF);
    machines.start_kong(3, CONF);

    machines
        .sh(2, &format!("{} --ephemeral", join_node.trim()))
        .ok();
    let config = machines
        .sh(
            2,
            "cat /etc/kctl/agent.toml; stat -c 'mode %a' /etc/kctl/agent.toml",
        )
        .ok();
    assert!(config.contains("ephemeral = true"), "{config}");
    assert!(!config.contains("node ="), "{config}");
    assert!(config.contains("mode 600"), "{config}");

    // Copy the agent's files to machine 3. tar exits with 1 if a file changed while it was read.
    let image = "tar -C / -f $SHARED/image";
    machines
        .sh(
            2,
            &format!(
                "{image} -c etc/kctl var/lib/kctl-node-agent usr/local/bin/{AGENT} || [ $? = 1 ]"
            ),
        )
        .ok();
    machines
        .sh(
            3,
            &format!("{image} -x; {AGENT} --config /etc/kctl/agent.toml >/var/log/agent 2>&1 &"),
        )
        .ok();
    until("both nodes to be live", || {
        let nodes = sh_json(machines, 1, "kctl node list");
        let live = nodes
            .as_array()?
            .iter()
            .filter(|node| node["state"] == "Live");
        live.map(|node| &node["id"]).eq(["m2", "m3"]).then_some(())
    });
}

#[test]
fn a_node_takes_over_the_plugins_of_local_without_a_reload() {
    let Some(machines) = Machines::boot(&[Archive, Archive]) else {
        return;
    };
    let machines = &machines;
    let conf_and_reload_count = |machine| {
        machines
            .sh(
                machine,
                &format!("cat {CONF}; grep -c SIGHUP /usr/local/kong/logs/error.log"),
            )
            .ok()
    };
    let install = "cd; kctl plugin new stamp; mkdir lib; echo 'return 1' >lib/acme.lua; \
                   echo \"package = 'acme' version = '1.0-1' source = { url = 'file:///acme' } \
                   build = { type = 'builtin', modules = { acme = 'acme.lua' } }\" >lib/acme-1.0-1.rockspec; \
                   kctl plugin install ./stamp ./lib --nginx 'nginx_http_lua_shared_dict=stamp 1m' --set-nginx --local";

    // Both machines have a plugin from `--local`; the second one in a directory of its own.
    machines.start_kong(1, CONF);
    machines.start_kong(2, CONF);
    machines.sh(1, install).ok();
    machines
        .sh(2, "cd; kctl plugin new other; KCTL_LOCAL_DIR=/opt/mine kctl plugin install ./other --local")
        .ok();
    assert_eq!(machines.processes(1, "kctl"), [""; 0]);
    let before = [1, 2].map(conf_and_reload_count);

    // Root on the first machine is logged in, so `node init` adopts the plugin by itself.
    let join = find_line(&machines.sh(1, INIT_FIRST_MEMBER).ok(), "kctl node init");
    assert_rejected(
        machines,
        1,
        &join.replace(" init", " init --ephemeral"),
        "ALREADY_SET_UP",
    );
    assert!(actions(&sh_json(machines, 1, &join)).contains(&"take-over"));

    let plugin = sh_json(machines, 1, "kctl plugin get stamp");
    assert_eq!(plugin["stage"], "Enabled");
    assert_eq!(plugin["set_nginx"], true);
    assert_eq!(plugin["modules"][0]["path"], "acme.lua");
    machines
        .sh(1, "kctl plugin list --local")
        .fails_with("AGENT_RUNNING");
    assert_eq!(conf_and_reload_count(1), before[0]);

    machines
        .sh(
            1,
            "kctl plugin remove stamp --all-nodes --yes; ! grep -r stamp /etc/kong /var/lib/kctl-local/lua",
        )
        .ok();

    // On the second machine it only suggests the adoption.
    assert_contains(&machines.sh(2, &join).ok(), "kctl node adopt m2");
    machines
        .sh(
            1,
            "cd; kctl plugin new other; echo >>other/kong/plugins/other/handler.lua",
        )
        .ok();
    machines
        .sh(1, "cd; kctl plugin install ./other --all-nodes")
        .fails_with("kctl node adopt m2 other");
    machines.sh(1, "kctl node adopt m2").ok();
    assert_eq!(
        sh_json(machines, 1, "kctl plugin get other")["stage"],
        "Enabled"
    );
    assert_eq!(conf_and_reload_count(2), before[1]);

    stop_daemon(machines, 2, AGENT);
    machines
        .sh(2, "kctl plugin list --local")
        .fails_with("AGENT_RUNNING");
}

#[test]
fn a_node_copies_the_local_plugins_of_kongs_user() {
    let Some(machines) = Machines::boot(&[Archive]) else {
        return;
    };
    let machines = &machines;
    machines.install_kong(1, CONF);

    // Kong's user, `daemon`, installs a plugin with `--local` into its home.
    machines
        .sh(1, "mkdir /opt/home; chown -R daemon: /opt/home /etc/kong /usr/local/kong \"$SHARED/datastore\"")
        .ok();
    let as_kong = "cd /opt/home; umask 022; setpriv --reuid daemon --regid daemon --clear-groups env HOME=/opt/home";
    machines
        .sh(1, &format!("{as_kong} kong start >/var/log/kong 2>&1"))
        .ok();
    machines
        .sh(
            1,
            &format!(
                "{as_kong} sh -ec 'kctl plugin new stamp; kctl plugin install ./stamp --local'"
            ),
        )
        .ok();
    let conf = machines.sh(1, &format!("cat {CONF}")).ok();

    // The agent runs as root, so it works on a copy in a directory of its own.
    machines
        .sh(
            1,
            &find_line(&machines.sh(1, INIT_FIRST_MEMBER).ok(), "kctl node init"),
        )
        .ok();
    machines
        .sh(1, "grep -x 'lua_dir = \"/opt/kctl\"' /etc/kctl/agent.toml")
        .ok();
    assert_eq!(
        sh_json(machines, 1, "kctl plugin get stamp")["stage"],
        "Enabled"
    );
    assert_eq!(machines.sh(1, &format!("cat {CONF}")).ok(), conf);

    // After the next change, Kong no longer needs the user's directory.
    machines
        .sh(
            1,
            "cd; kctl plugin new other; kctl plugin install ./other --all-nodes",
        )
        .ok();
    assert_eq!(
        machines
            .sh(1, "find /opt/home -user root; find /opt/kctl ! -user root")
            .ok(),
        ""
    );

    machines
        .sh(1, &format!("rm -r /opt/home; ! grep /opt/home {CONF}"))
        .ok();
    machines
        .sh(1, "kctl plugin remove stamp --all-nodes --yes")
        .ok();
}
