//! `kctl cluster init` and `kctl node init`, on empty machines without systemd.
//!
//! `cluster init` makes a machine a member of the control plane, and `node init` starts an agent
//! beside its Kong. The first `cluster init` prints the commands with which other machines join.
//!
//! Each machine is a set of namespaces with its own `/etc` and `/var/lib`. Machine `mN` has that
//! host name and the address 10.99.0.N. Its kctl comes from a release archive or `cargo install`.
//! A test returns early, as skipped, where namespaces are not allowed.

use std::collections::BTreeSet;

use kctl_net::tls::Token;
use kctl_tests::cluster::KctlOutput;
use kctl_tests::machines::Machines;
use kctl_tests::machines::Source::{Archive, CargoInstall};
use kctl_tests::output::assert_contains;
use kctl_tests::until;
use serde_json::Value;

const INIT_FIRST_MEMBER: &str = "kctl cluster init --address 10.99.0.1";
const MEMBER: &str = "kctl-control-plane";
const AGENT: &str = "kctl-node-agent";
const CONF: &str = "/etc/kong/kong.conf";

/// One of the [`Machines`].
#[derive(Clone, Copy)]
struct Machine<'a> {
    machines: &'a Machines,
    number: u8,
}

impl<'a> Machine<'a> {
    /// The machines `m1` to `mN`.
    fn list<const N: usize>(machines: &'a Machines) -> [Self; N] {
        std::array::from_fn(|index| Self {
            machines,
            number: u8::try_from(index + 1).unwrap(),
        })
    }

    /// Runs a shell command as root. `.ok()` on the result asserts success and returns stdout.
    fn sh(self, command: &str) -> KctlOutput {
        self.machines.sh(self.number, command)
    }

    fn sh_json(self, command: &str) -> Value {
        serde_json::from_str(&self.sh(&format!("{command} -o json")).ok()).unwrap()
    }

    fn install_kong(self, conf: &str) {
        self.machines.install_kong(self.number, conf);
    }

    fn start_kong(self, conf: &str) {
        self.machines.start_kong(self.number, conf);
    }

    /// A listing of all files and users that an `init` could create or change.
    fn footprint(self) -> String {
        self.machines.footprint(self.number)
    }

    /// The ids of the processes that run `program`.
    fn processes(self, program: &str) -> Vec<String> {
        self.machines.processes(self.number, program)
    }

    fn stop_daemon(self, program: &str) {
        let pid = self.processes(program).remove(0);
        self.sh(&format!("kill {pid}")).ok();
        until("the daemon to end", || {
            (self.sh(&format!("test -e /proc/{pid}")).code != 0).then_some(())
        });
    }

    /// Checks that the command fails with `error_text`, and leaves the machine as it was.
    #[track_caller]
    fn assert_rejected(self, command: &str, error_text: &str) {
        let before = self.footprint();
        self.sh(command).fails_with(error_text);
        assert_eq!(self.footprint(), before, "{command}");
    }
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

#[test]
fn the_printed_commands_lead_from_empty_machines_to_a_running_plugin() {
    let Some(machines) = Machines::boot(&[CargoInstall, Archive, Archive, Archive, Archive]) else {
        return;
    };
    let [m1, m2, m3, m4, m5] = Machine::list(&machines);
    for machine in [m3, m4, m5] {
        machine.start_kong(CONF);
    }

    // The first member prints the join commands, and warns that it has no supervisor.
    let stdout = m1.sh(INIT_FIRST_MEMBER).ok();
    let join_member = find_line(&stdout, "kctl cluster init");
    let join_node = find_line(&stdout, "kctl node init");
    assert_contains(&stdout, "nothing restarts kctl-control-plane");

    // Two members and three nodes join at the same time. m3 is both.
    std::thread::scope(|threads| {
        for (machine, command) in [
            (m2, &join_member),
            (m3, &join_member),
            (m3, &join_node),
            (m4, &join_node),
            (m5, &join_node),
        ] {
            threads.spawn(move || machine.sh(command).ok());
        }
    });

    let members = m1.sh_json("kctl cluster members");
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

    assert_new_plugin_reaches_nodes(m1, [m3, m4, m5]);

    // Members run as their own user. No token stays in a file, and no file is readable by all.
    for machine in [m1, m2, m3] {
        let pid = machine.processes(MEMBER).remove(0);
        let owners = machine
            .sh(&format!(
                "stat -c %U /proc/{pid} /var/lib/kctl-control-plane"
            ))
            .ok();
        assert_eq!(owners, "kctl\nkctl\n");
    }

    let grep_for_tokens = format!(
        "grep -rlsF -e {} -e {} /etc/kctl /var/lib /var/log || true",
        token_of(&join_member),
        token_of(&join_node)
    );
    for machine in [m1, m2, m3, m4, m5] {
        assert_eq!(machine.sh(&grep_for_tokens).ok(), "");
    }
    let find_readable_files = "find ~/.config /var/log/kctl* /etc/kctl -type f -perm /o=r";
    assert_eq!(m1.sh(find_readable_files).ok(), "");

    // m2 joins as a node before its Kong has started. `sync --once` runs before each start of Kong,
    // and right after `node init` it must already leave the group's plugin in kong.conf.
    m2.install_kong(CONF);
    assert!(actions(&m2.sh_json(&join_node)).contains(&"prepare"));
    m2.sh(&format!(
        "{AGENT} sync --once --config /etc/kctl/agent.toml; grep stamp {CONF}"
    ))
    .ok();

    assert_repeat_changes_nothing(m1, INIT_FIRST_MEMBER, MEMBER);
    assert_repeat_changes_nothing(m2, &join_member, MEMBER);
    assert_repeat_changes_nothing(m4, &join_node, AGENT);

    // After a reboot the same commands start the daemons again, even with revoked tokens.
    for (machine, command, program) in [(m2, &join_member, MEMBER), (m4, &join_node, AGENT)] {
        let id = token_of(command).parse::<Token>().unwrap().id();
        m1.sh(&format!("kctl auth token revoke {id}")).ok();
        machine.stop_daemon(program);
        assert!(actions(&machine.sh_json(command)).contains(&"start"));
    }
}

/// A new plugin reaches all nodes.
fn assert_new_plugin_reaches_nodes(member: Machine<'_>, nodes: [Machine<'_>; 3]) {
    let output = member.sh("cd; kctl plugin new stamp; kctl plugin install ./stamp --all-nodes");
    assert!(
        format!("{}{}", output.stdout, output.stderr).contains("on 3 nodes"),
        "{output:?}"
    );

    for machine in nodes {
        let node = member.sh_json(&format!("kctl node get m{}", machine.number));
        assert_eq!(node["state"], "Live");
        assert_contains(&machine.sh(&format!("grep ^plugins {CONF}")).ok(), "stamp");
    }
}

/// Runs an `init` command again, and checks that it keeps edits, files and the daemon's process.
fn assert_repeat_changes_nothing(machine: Machine<'_>, command: &str, daemon: &str) {
    machine
        .sh("for file in /etc/kctl/*.toml; do echo '# mine' >>$file; done")
        .ok();
    let footprint = machine.footprint();
    let pids = machine.processes(daemon);

    assert_eq!(actions(&machine.sh_json(command))[0], "wait");
    assert_eq!(machine.footprint(), footprint);
    assert_eq!(machine.processes(daemon), pids);
}

#[test]
fn a_member_that_cannot_be_set_up_leaves_the_machine_unchanged() {
    let Some(machines) = Machines::boot(&[Archive, Archive, Archive]) else {
        return;
    };
    let [m1, m2, m3] = Machine::list(&machines);

    // The command needs root, and a plain address of this machine. An empty token is an error.
    let as_nobody =
        format!("setpriv --reuid 65534 --regid 65534 --clear-groups {INIT_FIRST_MEMBER}");
    m1.assert_rejected(&as_nobody, "ROOT_REQUIRED");
    for host in ["10.99.0.2", "10.99.0.1:7101", "fd00::zz", "::"] {
        m1.assert_rejected(
            &format!("kctl cluster init --address {host}"),
            "ADDRESS_INVALID",
        );
    }
    m1.assert_rejected(
        &format!("{INIT_FIRST_MEMBER} --join-token ''"),
        "TOKEN_MISTYPED",
    );

    // A dry run shows the steps of the real run.
    let footprint = m1.footprint();
    let plan = m1.sh_json(&format!("{INIT_FIRST_MEMBER} --dry-run"));
    assert_eq!(m1.footprint(), footprint);
    let report = m1.sh_json(INIT_FIRST_MEMBER);
    assert_eq!(plan["steps"], report["steps"]);
    let join_member = report["member_command"].as_str().unwrap();
    let join_node = report["node_command"].as_str().unwrap();

    // A second member needs a valid token for members, and a reachable cluster.
    let expired_join = m1.sh("kctl cluster token create --ttl 1ms").ok();
    m2.assert_rejected(&expired_join, "TOKEN_EXPIRED");
    m2.assert_rejected(
        &format!("{} --dry-run", expired_join.trim()),
        "TOKEN_EXPIRED",
    );
    m2.assert_rejected(
        &format!("kctl cluster init --join-token {}", token_of(join_node)),
        "TOKEN_WRONG_PURPOSE",
    );

    machines.hosts.disconnect(m1.number);
    m2.assert_rejected(join_member, "UNREACHABLE");
    machines.hosts.reconnect(m1.number);

    // A member takes three consecutive ports, and Kong has port 8000.
    m3.start_kong(CONF);
    m3.assert_rejected(
        "kctl cluster init --address 127.0.0.1 --port 7998",
        "ADDRESS_IN_USE",
    );

    // A host name must resolve. Once it is set up, a member keeps its cluster and its address.
    m3.sh("kctl cluster init --address m3.test --port 7201 --dry-run")
        .fails_with("ADDRESS_INVALID");
    m3.sh("echo 10.99.0.3 m3.test >>/etc/hosts; kctl cluster init --address m3.test --port 7201")
        .ok();
    m3.assert_rejected(join_member, "another cluster");
    m3.assert_rejected("kctl cluster init --address 10.99.0.3", "another address");
}

#[test]
fn a_repeat_continues_after_a_failure() {
    let Some(machines) = Machines::boot(&[Archive, Archive]) else {
        return;
    };
    let [m1, m2] = Machine::list(&machines);

    // This cluster also covers IPv6.
    m1.sh("ip address add fd00::1/64 dev eth0 nodad").ok();
    m2.sh("ip address add fd00::2/64 dev eth0 nodad").ok();
    let init_first_member = "kctl cluster init --address fd00::1";
    m1.sh(init_first_member).ok();

    // A file in place of kctl's directory fails the first attempt, which uses up the token. The
    // same command must still work afterwards.
    let join_member = m1.sh("kctl cluster token create").ok();
    m2.sh(&format!("touch /etc/kctl; {join_member}"))
        .fails_with("SETUP_FAILED");
    m2.sh("rm /etc/kctl").ok();
    assert_eq!(
        m2.sh_json(join_member.trim())["address"],
        "https://[fd00::2]:7101"
    );
    m2.assert_rejected("kctl cluster init --address fd00::2", "ALREADY_SET_UP");

    // A repeat also restores a lost login.
    m1.sh("rm ~/.config/kctl/config.toml").ok();
    m1.sh(&format!("{init_first_member}; kctl cluster members"))
        .ok();

    // If the daemon exits, the command stops waiting for it and shows its error.
    m2.stop_daemon(MEMBER);
    let break_config = "sed -i '1a sealing_key_file = \"/etc/kctl/missing\"' /etc/kctl/member.toml";
    m2.sh(&format!("{break_config}; {join_member}"))
        .fails_with("exited: sealing_key_file /etc/kctl/missing");
}

#[test]
fn a_node_that_the_cluster_rejects_can_join_once_that_is_corrected() {
    let Some(machines) = Machines::boot(&[Archive, Archive, Archive]) else {
        return;
    };
    let [m1, m2, m3] = Machine::list(&machines);
    let report = m1.sh_json(INIT_FIRST_MEMBER);
    let join_node = m1.sh("kctl node token create --group eu --uses 9").ok();
    let join_node = join_node.trim();

    // Kong must be installed, and a kong.conf in an unusual place must be named.
    m2.assert_rejected(join_node, "KONG_NOT_FOUND");
    m2.start_kong("/opt/edge.conf");
    m2.assert_rejected(join_node, "KONG_NOT_LOCATED");

    // A token for members admits no node.
    let member_token = token_of(report["member_command"].as_str().unwrap());
    m2.assert_rejected(
        &format!("kctl node init --conf /opt/edge.conf --join-token {member_token}"),
        "TOKEN_WRONG_PURPOSE",
    );

    // A dry run finds Kong's prefix, and changes nothing.
    let footprint = m2.footprint();
    let join_with_conf = format!("{join_node} --conf /opt/edge.conf");
    assert_eq!(
        m2.sh_json(&format!("{join_with_conf} --dry-run"))["kong"]["prefix"],
        "/usr/local/kong"
    );
    assert_eq!(m2.footprint(), footprint);

    // The token is for the group eu.
    m2.sh(&join_with_conf.replace(" --group eu", ""))
        .fails_with("WRONG_GROUPING");
    m2.sh(&join_with_conf).ok();
    m2.assert_rejected(&format!("{join_with_conf} --name other"), "ALREADY_SET_UP");

    // The name of another node is rejected. The machine can then join under its own.
    m3.start_kong(CONF);
    m3.sh(&format!("{join_node} --name m2"))
        .fails_with("kctl node approve m2");
    assert_eq!(m3.sh_json(join_node)["node"], "m3");

    // A node cannot join a second cluster.
    let other_cluster = m3.sh_json("kctl cluster init --address 10.99.0.3");
    let join_other_cluster = other_cluster["node_command"].as_str().unwrap();
    m2.assert_rejected(join_other_cluster, "another cluster");
}

#[test]
fn a_clone_of_an_ephemeral_machine_joins_under_its_own_host_name() {
    let Some(machines) = Machines::boot(&[Archive, Archive, Archive]) else {
        return;
    };
    let [m1, m2, m3] = Machine::list(&machines);
    m1.sh(INIT_FIRST_MEMBER).ok();
    let join_node = m1.sh("kctl node token create --uses unlimited").ok();
    m2.start_kong(CONF);
    m3.start_kong(CONF);

    // The configuration of an ephemeral node is private, and has no node name.
    m2.sh(&format!("{} --ephemeral", join_node.trim())).ok();
    let config = m2
        .sh("cat /etc/kctl/agent.toml; stat -c 'mode %a' /etc/kctl/agent.toml")
        .ok();
    assert!(config.contains("ephemeral = true"), "{config}");
    assert!(!config.contains("node ="), "{config}");
    assert!(config.contains("mode 600"), "{config}");

    // Copy the agent's files to machine 3. tar exits with 1 if a file changed while it was read.
    let tar = "tar -C / -f $SHARED/image";
    m2.sh(&format!(
        "{tar} -c etc/kctl var/lib/kctl-node-agent usr/local/bin/{AGENT} || [ $? = 1 ]"
    ))
    .ok();
    m3.sh(&format!(
        "{tar} -x; {AGENT} --config /etc/kctl/agent.toml >/var/log/agent 2>&1 &"
    ))
    .ok();
    until("both nodes to be live", || {
        let nodes = m1.sh_json("kctl node list");
        let live = nodes
            .as_array()?
            .iter()
            .filter(|node| node["state"] == "Live");
        live.map(|node| &node["id"]).eq(["m2", "m3"]).then_some(())
    });
}

/// The text of kong.conf, followed by the number of reloads that Kong has logged.
fn conf_and_reload_count(machine: Machine<'_>) -> String {
    machine
        .sh(&format!(
            "cat {CONF}; grep -c SIGHUP /usr/local/kong/logs/error.log"
        ))
        .ok()
}

/// Installs the plugin `stamp` without a cluster, with the library `acme` and an nginx directive.
const INSTALL_STAMP_LOCALLY: &str = "cd; kctl plugin new stamp; \
    mkdir lib; echo 'return 1' >lib/acme.lua; \
    echo \"package = 'acme' version = '1.0-1' source = { url = 'file:///acme' } \
    build = { type = 'builtin', modules = { acme = 'acme.lua' } }\" >lib/acme-1.0-1.rockspec; \
    kctl plugin install ./stamp ./lib --nginx 'nginx_http_lua_shared_dict=stamp 1m' \
    --set-nginx --local";

#[test]
fn a_node_takes_over_the_plugins_of_local_without_a_reload() {
    let Some(machines) = Machines::boot(&[Archive, Archive]) else {
        return;
    };
    let [m1, m2] = Machine::list(&machines);

    // Both machines have a plugin from `--local`; the second one in a directory of its own.
    m1.start_kong(CONF);
    m2.start_kong(CONF);
    m1.sh(INSTALL_STAMP_LOCALLY).ok();
    let install_other = "cd; kctl plugin new other; \
        KCTL_LOCAL_DIR=/opt/mine kctl plugin install ./other --local";
    m2.sh(install_other).ok();
    assert_eq!(m1.processes("kctl"), Vec::<String>::new());
    let m1_before = conf_and_reload_count(m1);
    let m2_before = conf_and_reload_count(m2);

    // Root on the first machine is logged in, so `node init` adopts the plugin by itself.
    let join = find_line(&m1.sh(INIT_FIRST_MEMBER).ok(), "kctl node init");
    m1.assert_rejected(
        &join.replace(" init", " init --ephemeral"),
        "ALREADY_SET_UP",
    );
    assert!(actions(&m1.sh_json(&join)).contains(&"take-over"));

    let plugin = m1.sh_json("kctl plugin get stamp");
    assert_eq!(plugin["stage"], "Enabled");
    assert_eq!(plugin["set_nginx"], true);
    assert_eq!(plugin["modules"][0]["path"], "acme.lua");
    m1.sh("kctl plugin list --local")
        .fails_with("AGENT_RUNNING");
    assert_eq!(conf_and_reload_count(m1), m1_before);

    // The cluster can remove the adopted plugin without a trace.
    m1.sh("kctl plugin remove stamp --all-nodes --yes").ok();
    m1.sh("! grep -r stamp /etc/kong /var/lib/kctl-local/lua")
        .ok();

    // On m2, `node init` only suggests the adoption. Until then, the cluster cannot install other
    // code under the same name.
    assert_contains(&m2.sh(&join).ok(), "kctl node adopt m2");
    m1.sh("cd; kctl plugin new other; echo >>other/kong/plugins/other/handler.lua")
        .ok();
    m1.sh("cd; kctl plugin install ./other --all-nodes")
        .fails_with("kctl node adopt m2 other");
    m1.sh("kctl node adopt m2").ok();
    assert_eq!(m1.sh_json("kctl plugin get other")["stage"], "Enabled");
    assert_eq!(conf_and_reload_count(m2), m2_before);

    // `--local` stays locked out while the agent is stopped.
    m2.stop_daemon(AGENT);
    m2.sh("kctl plugin list --local")
        .fails_with("AGENT_RUNNING");
}

#[test]
fn a_node_copies_the_local_plugins_of_kongs_user() {
    let Some(machines) = Machines::boot(&[Archive]) else {
        return;
    };
    let [m1] = Machine::list(&machines);
    m1.install_kong(CONF);

    // Kong's user, `daemon`, installs a plugin with `--local` into its home.
    let give_files_to_kong = "mkdir /opt/home; \
        chown -R daemon: /opt/home /etc/kong /usr/local/kong \"$SHARED/datastore\"";
    m1.sh(give_files_to_kong).ok();
    let as_kong = "cd /opt/home; umask 022; \
        setpriv --reuid daemon --regid daemon --clear-groups env HOME=/opt/home";
    m1.sh(&format!("{as_kong} kong start >/var/log/kong 2>&1"))
        .ok();
    m1.sh(&format!(
        "{as_kong} sh -ec 'kctl plugin new stamp; kctl plugin install ./stamp --local'"
    ))
    .ok();
    let conf = m1.sh(&format!("cat {CONF}")).ok();

    // The agent runs as root, so it works on a copy in a directory of its own.
    let join_node = find_line(&m1.sh(INIT_FIRST_MEMBER).ok(), "kctl node init");
    m1.sh(&join_node).ok();
    m1.sh("grep -x 'lua_dir = \"/opt/kctl\"' /etc/kctl/agent.toml")
        .ok();
    assert_eq!(m1.sh_json("kctl plugin get stamp")["stage"], "Enabled");
    assert_eq!(m1.sh(&format!("cat {CONF}")).ok(), conf);

    // After the next change, Kong no longer needs the user's directory.
    m1.sh("cd; kctl plugin new other; kctl plugin install ./other --all-nodes")
        .ok();
    let find_wrong_owners = "find /opt/home -user root; find /opt/kctl ! -user root";
    assert_eq!(m1.sh(find_wrong_owners).ok(), "");

    m1.sh(&format!("rm -r /opt/home; ! grep /opt/home {CONF}"))
        .ok();
    m1.sh("kctl plugin remove stamp --all-nodes --yes").ok();
}
