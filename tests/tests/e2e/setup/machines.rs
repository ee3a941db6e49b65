//! `kctl cluster init` and `kctl node init`, on empty machines without systemd.

use std::collections::BTreeSet;

use kctl_net::tls::Token;
use kctl_tests::machines::Machines;
use kctl_tests::machines::Source::{Archive, CargoInstall};
use kctl_tests::until;
use serde_json::Value;

const FIRST: &str = "kctl cluster init --address 10.99.0.1";
const MEMBER: &str = "kctl-control-plane";
const AGENT: &str = "kctl-node-agent";
const CONF: &str = "/etc/kong/kong.conf";

fn json(machines: &Machines, n: u8, line: &str) -> Value {
    serde_json::from_str(&machines.sh(n, &format!("{line} -o json")).ok()).unwrap()
}

/// The printed line that starts with `start`.
fn line(printed: &str, start: &str) -> String {
    printed
        .lines()
        .map(str::trim)
        .find(|line| line.starts_with(start))
        .unwrap()
        .to_owned()
}

fn token(line: &str) -> &str {
    line.split_whitespace().last().unwrap()
}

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
fn rejected(machines: &Machines, n: u8, line: &str, code: &str) {
    let before = machines.footprint(n);
    machines.sh(n, line).fails_with(code);
    assert_eq!(machines.footprint(n), before, "{line}");
}

fn stop(machines: &Machines, n: u8, program: &str) {
    let pid = machines.processes(n, program).remove(0);
    machines.sh(n, &format!("kill {pid}")).ok();
    until("the daemon to end", || {
        (machines.sh(n, &format!("test -e /proc/{pid}")).code != 0).then_some(())
    });
}

#[test]
fn the_printed_lines_lead_from_empty_machines_to_a_proven_plugin() {
    let Some(machines) = Machines::boot(&[CargoInstall, Archive, Archive, Archive, Archive]) else {
        return;
    };
    let machines = &machines;
    machines.start_kong(3, CONF);
    machines.start_kong(4, CONF);
    machines.start_kong(5, CONF);

    // Two members join at the same time. Machine 3 is a member and a node.
    let printed = machines.sh(1, FIRST).ok();
    let member = line(&printed, "kctl cluster init");
    let node = line(&printed, "kctl node init");
    assert!(
        printed.contains("nothing restarts kctl-control-plane"),
        "{printed}"
    );
    std::thread::scope(|threads| {
        for (n, line) in [
            (2, &member),
            (3, &member),
            (3, &node),
            (4, &node),
            (5, &node),
        ] {
            threads.spawn(move || machines.sh(n, line).ok());
        }
    });

    let members = json(machines, 1, "kctl cluster members");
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
            .map(|n| format!("https://10.99.0.{n}:7101"))
            .into()
    );

    let installed = machines.sh(
        1,
        "cd; kctl plugin new stamp; kctl plugin install ./stamp --all-nodes",
    );
    assert!(
        format!("{}{}", installed.out, installed.err).contains("is loaded on 3/3 nodes"),
        "{installed:?}"
    );
    for n in 3..=5 {
        assert_eq!(
            json(machines, 1, &format!("kctl node get m{n}"))["state"],
            "Live"
        );
        assert!(
            machines
                .sh(n, &format!("grep ^plugins {CONF}"))
                .ok()
                .contains("stamp")
        );
    }

    for n in 1..=3 {
        let pid = machines.processes(n, MEMBER).remove(0);
        let owners = machines
            .sh(
                n,
                &format!("stat -c %U /proc/{pid} /var/lib/kctl-control-plane"),
            )
            .ok();
        assert_eq!(owners, "kctl\nkctl\n");
    }
    let secrets = format!(
        "grep -rlsF -e {} -e {} /etc/kctl /var/lib /var/log || true",
        token(&member),
        token(&node)
    );
    for n in 1..=5 {
        assert_eq!(machines.sh(n, &secrets).ok(), "");
    }
    let readable = "find ~/.config /var/log/kctl* /etc/kctl -type f -perm /o=r";
    assert_eq!(machines.sh(1, readable).ok(), "");

    // A Kong that starts right after the command has its group's plugins.
    machines.install_kong(2, CONF);
    assert!(actions(&json(machines, 2, &node)).contains(&"prepare"));
    machines
        .sh(
            2,
            &format!("{AGENT} sync --once --config /etc/kctl/agent.toml; grep stamp {CONF}"),
        )
        .ok();

    // A repeat keeps edits, files and processes.
    for (n, line, program) in [(1, FIRST, MEMBER), (2, &member, MEMBER), (4, &node, AGENT)] {
        machines
            .sh(
                n,
                "for file in /etc/kctl/*.toml; do echo '# mine' >>$file; done",
            )
            .ok();
        let before = (machines.footprint(n), machines.processes(n, program));
        assert_eq!(actions(&json(machines, n, line))[0], "wait");
        assert_eq!(
            (machines.footprint(n), machines.processes(n, program)),
            before
        );
    }

    // After a reboot the same lines start the daemons again, even if their tokens no longer count.
    for (n, line, program) in [(2, &member, MEMBER), (4, &node, AGENT)] {
        let id = token(line).parse::<Token>().unwrap().id();
        machines.sh(1, &format!("kctl auth token revoke {id}")).ok();
        stop(machines, n, program);
        assert!(actions(&json(machines, n, line)).contains(&"start"));
    }
}

#[test]
fn a_member_that_cannot_be_set_up_leaves_the_machine_unchanged() {
    let Some(machines) = Machines::boot(&[Archive, Archive, Archive]) else {
        return;
    };
    let machines = &machines;

    let as_nobody = format!("setpriv --reuid 65534 --regid 65534 --clear-groups {FIRST}");
    rejected(machines, 1, &as_nobody, "ROOT_REQUIRED");
    for host in ["10.99.0.2", "10.99.0.1:7101", "fd00::zz", "::"] {
        rejected(
            machines,
            1,
            &format!("kctl cluster init --address {host}"),
            "ADDRESS_INVALID",
        );
    }
    rejected(
        machines,
        1,
        &format!("{FIRST} --join-token ''"),
        "TOKEN_MISTYPED",
    );

    let empty = machines.footprint(1);
    let planned = json(machines, 1, &format!("{FIRST} --dry-run"));
    assert_eq!(machines.footprint(1), empty);
    let done = json(machines, 1, FIRST);
    assert_eq!(planned["steps"], done["steps"]);
    let member = done["member_command"].as_str().unwrap();
    let node = done["node_command"].as_str().unwrap();

    let expired = machines.sh(1, "kctl cluster token create --ttl 1ms").ok();
    rejected(machines, 2, &expired, "TOKEN_EXPIRED");
    rejected(
        machines,
        2,
        &format!("{} --dry-run", expired.trim()),
        "TOKEN_EXPIRED",
    );
    rejected(
        machines,
        2,
        &format!("kctl cluster init --join-token {}", token(node)),
        "TOKEN_WRONG_PURPOSE",
    );
    machines.hosts.cut(1);
    rejected(machines, 2, member, "UNREACHABLE");
    machines.hosts.mend(1);

    // Kong has port 8000.
    machines.start_kong(3, CONF);
    rejected(
        machines,
        3,
        "kctl cluster init --address 127.0.0.1 --port 7998",
        "ADDRESS_IN_USE",
    );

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
    rejected(machines, 3, member, "another cluster");
    rejected(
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
    for n in [1, 2] {
        machines
            .sh(n, &format!("ip address add fd00::{n}/64 dev eth0 nodad"))
            .ok();
    }
    let first = "kctl cluster init --address fd00::1";
    machines.sh(1, first).ok();

    // The first attempt uses up the token.
    let member = machines.sh(1, "kctl cluster token create").ok();
    machines
        .sh(2, &format!("touch /etc/kctl; {member}"))
        .fails_with("SETUP_FAILED");
    machines.sh(2, "rm /etc/kctl").ok();
    assert_eq!(
        json(machines, 2, member.trim())["address"],
        "https://[fd00::2]:7101"
    );
    rejected(
        machines,
        2,
        "kctl cluster init --address fd00::2",
        "ALREADY_SET_UP",
    );

    machines.sh(1, "rm ~/.config/kctl/config.toml").ok();
    machines
        .sh(1, &format!("{first}; kctl cluster members"))
        .ok();

    // The daemon's own error ends the wait.
    stop(machines, 2, MEMBER);
    let broken = "sed -i '1a sealing_key_file = \"/etc/kctl/missing\"' /etc/kctl/member.toml";
    machines
        .sh(2, &format!("{broken}; {member}"))
        .fails_with("exited: sealing_key_file /etc/kctl/missing");
}

#[test]
fn a_node_that_the_cluster_rejects_can_join_once_that_is_corrected() {
    let Some(machines) = Machines::boot(&[Archive, Archive, Archive]) else {
        return;
    };
    let machines = &machines;
    let done = json(machines, 1, FIRST);
    let node = machines
        .sh(1, "kctl node token create --group eu --uses 9")
        .ok();
    let node = node.trim();

    rejected(machines, 2, node, "KONG_NOT_FOUND");
    machines.start_kong(2, "/opt/edge.conf");
    rejected(machines, 2, node, "KONG_NOT_LOCATED");
    let member = token(done["member_command"].as_str().unwrap());
    rejected(
        machines,
        2,
        &format!("kctl node init --conf /opt/edge.conf --join-token {member}"),
        "TOKEN_WRONG_PURPOSE",
    );

    let empty = machines.footprint(2);
    let named = format!("{node} --conf /opt/edge.conf");
    assert_eq!(
        json(machines, 2, &format!("{named} --dry-run"))["kong"]["prefix"],
        "/usr/local/kong"
    );
    assert_eq!(machines.footprint(2), empty);
    machines
        .sh(2, &named.replace(" --group eu", ""))
        .fails_with("WRONG_GROUPING");
    machines.sh(2, &named).ok();
    rejected(
        machines,
        2,
        &format!("{named} --name other"),
        "ALREADY_SET_UP",
    );

    machines.start_kong(3, CONF);
    machines
        .sh(3, &format!("{node} --name m2"))
        .fails_with("kctl node approve m2");
    assert_eq!(json(machines, 3, node)["node"], "m3");

    let other = "kctl cluster init --address 10.99.0.3";
    rejected(
        machines,
        2,
        json(machines, 3, other)["node_command"].as_str().unwrap(),
        "another cluster",
    );
}

#[test]
fn a_clone_of_an_ephemeral_machine_joins_under_its_own_host_name() {
    let Some(machines) = Machines::boot(&[Archive, Archive, Archive]) else {
        return;
    };
    let machines = &machines;
    machines.sh(1, FIRST).ok();
    let node = machines
        .sh(1, "kctl node token create --uses unlimited")
        .ok();
    machines.start_kong(2, CONF);
    machines.start_kong(3, CONF);

    machines.sh(2, &format!("{} --ephemeral", node.trim())).ok();
    let config = machines
        .sh(
            2,
            "cat /etc/kctl/agent.toml; stat -c 'mode %a' /etc/kctl/agent.toml",
        )
        .ok();
    assert!(config.contains("ephemeral = true"), "{config}");
    assert!(!config.contains("node ="), "{config}");
    assert!(config.contains("mode 600"), "{config}");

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
        let nodes = json(machines, 1, "kctl node list");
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
    let reloads = |n| {
        machines
            .sh(
                n,
                &format!("cat {CONF}; grep -c SIGHUP /usr/local/kong/logs/error.log"),
            )
            .ok()
    };
    let install = "cd; kctl plugin new stamp; mkdir lib; echo 'return 1' >lib/acme.lua; \
                   echo \"package = 'acme' version = '1.0-1' source = { url = 'file:///acme' } \
                   build = { type = 'builtin', modules = { acme = 'acme.lua' } }\" >lib/acme-1.0-1.rockspec; \
                   kctl plugin install ./stamp ./lib --nginx 'nginx_http_lua_shared_dict=stamp 1m' --set-nginx --local";
    machines.start_kong(1, CONF);
    machines.start_kong(2, CONF);
    machines.sh(1, install).ok();
    machines
        .sh(2, "cd; kctl plugin new other; KCTL_LOCAL_DIR=/opt/mine kctl plugin install ./other --local")
        .ok();
    assert_eq!(machines.processes(1, "kctl"), [""; 0]);
    let before = [1, 2].map(reloads);

    // Root on the first machine is logged in.
    let join = line(&machines.sh(1, FIRST).ok(), "kctl node init");
    rejected(
        machines,
        1,
        &join.replace(" init", " init --ephemeral"),
        "ALREADY_SET_UP",
    );
    assert!(actions(&json(machines, 1, &join)).contains(&"take-over"));
    let adopted = json(machines, 1, "kctl plugin get stamp");
    assert_eq!(
        (&adopted["stage"], &adopted["set_nginx"]),
        (&"Enabled".into(), &true.into())
    );
    assert_eq!(adopted["modules"][0]["path"], "acme.lua");
    machines
        .sh(1, "kctl plugin list --local")
        .fails_with("AGENT_RUNNING");
    assert_eq!(reloads(1), before[0]);
    machines
        .sh(
            1,
            "kctl plugin remove stamp --all-nodes --yes; ! grep -r stamp /etc/kong /var/lib/kctl-local/lua",
        )
        .ok();

    assert!(machines.sh(2, &join).ok().contains("kctl node adopt m2"));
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
        json(machines, 1, "kctl plugin get other")["stage"],
        "Enabled"
    );
    assert_eq!(reloads(2), before[1]);
    stop(machines, 2, AGENT);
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

    machines
        .sh(1, &line(&machines.sh(1, FIRST).ok(), "kctl node init"))
        .ok();
    machines
        .sh(1, "grep -x 'lua_dir = \"/opt/kctl\"' /etc/kctl/agent.toml")
        .ok();
    assert_eq!(
        json(machines, 1, "kctl plugin get stamp")["stage"],
        "Enabled"
    );
    assert_eq!(machines.sh(1, &format!("cat {CONF}")).ok(), conf);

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
