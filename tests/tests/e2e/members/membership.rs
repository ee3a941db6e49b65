//! Members join and leave the control plane, and a cluster is restored from a backup, while Kong
//! keeps running.
//!
//! Members are the Raft replicas. Each also stores the *artifacts*, the archives of all releases.

use std::path::{Path, PathBuf};

use kctl_net::tls::Token;
use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::container::Pod;
use kctl_tests::daemon::{Daemon, MemberFile, Workstation};
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::kong_nodes::{restart_with_settings, stop_kong, str_field};
use kctl_tests::output::assert_contains;
use kctl_tests::process::{kill, stop};
use kctl_tests::web::read_admin_token;
use kctl_tests::{exit_code, plugins, until};
use serde_json::Value;

/// The member's entry in `kctl cluster members`.
fn member(cluster: &Cluster, id: u64) -> Option<Value> {
    let members = cluster.json(&["cluster", "members"]);
    members
        .as_array()
        .unwrap()
        .iter()
        .find(|m| m["id"] == id)
        .cloned()
}

/// The pid of one of the founding members; 0 once it has ended.
fn member_pid(cluster: &Cluster, id: u64) -> Value {
    let members = cluster.members();
    members.iter().find(|member| member["id"] == id).unwrap()["pid"].clone()
}

/// Runs `kctl cluster join` as soon as the new member listens.
fn join_when_listening(cluster: &Cluster, args: &[&str]) -> KctlOutput {
    until("the new member to listen", || {
        let output = cluster.kctl(&[&["cluster", "join"], args].concat());
        (!output.stderr.contains("MEMBER_UNREACHABLE")).then_some(output)
    })
}

#[test]
fn a_member_is_replaced_while_a_plugin_is_installed() {
    let cluster = Cluster::start_with(3, 2, &["--no-restart"]);
    let root = cluster.temp();
    let first = plugins::working(root, "first", "1.0.0");
    let second = plugins::working(root, "second", "1.0.0");
    cluster.install(&first).ok();

    // Keep an install paused while the membership changes.
    let path = second.to_str().unwrap();
    let pause_flags = [
        "--all-nodes",
        "--canary",
        "1",
        "--pause-after",
        "canary",
        "--detach",
    ];
    let operation = cluster
        .kctl(&[&["plugin", "install", path], &pause_flags[..]].concat())
        .ok()
        .trim()
        .to_owned();
    cluster.wait_for_reason(&operation, "CANARY_PAUSED");

    let (_fourth_member, fourth_address) = add_fourth_member(&cluster);
    let removed_id = remove_leader(&cluster);
    cluster.promote(&operation);
    let status = cluster.wait_until_ended(&operation);
    assert_eq!(status["phase"], "Succeeded", "{status:#}");

    assert_removed_member_stays_down(&cluster, removed_id);
    assert_id_cannot_be_reused(&cluster, removed_id);
    assert_agents_follow_fourth_member(&cluster, &fourth_address);
    assert_replacement_is_audited(&cluster, removed_id);
    assert_removals_keep_the_quorum(&cluster, &fourth_address);
}

/// Adds member 4, and checks that it votes only with all artifacts. Also returns its address.
fn add_fourth_member(cluster: &Cluster) -> (Daemon, String) {
    let config = cluster.configure_joining_member(4, "");
    let process = Daemon::member(&config.path);
    join_when_listening(cluster, &[&config.grpc, "-m", "a new machine"]).ok();
    let artifact_count = std::fs::read_dir(cluster.temp().join("data-4/artifacts"))
        .unwrap()
        .count();
    assert!(
        artifact_count >= 2,
        "it became a voter with only {artifact_count} artifacts"
    );

    // A new leader knows which artifacts a member lacks only after it has asked that member.
    let fourth = until("the leader to know the fourth member's artifacts", || {
        member(cluster, 4).filter(|fourth| fourth["artifacts_missing"].is_u64())
    });
    assert_eq!(fourth["role"].as_str(), Some("voter"), "{fourth}");
    assert_eq!(fourth["artifacts_missing"].as_u64(), Some(0), "{fourth}");

    (process, fourth["address"].as_str().unwrap().to_owned())
}

/// Removes a founding member while it leads, and returns its id.
fn remove_leader(cluster: &Cluster) -> u64 {
    if cluster.leader_id() == 4 {
        cluster.kctl(&["cluster", "transfer-leader"]).ok();
    }
    let leader = cluster.leader();
    let id = leader["id"].to_string();
    let output = cluster.kctl(&["cluster", "remove", &id]);
    assert_eq!(output.code, exit_code::USAGE, "{output:?}");

    cluster.kctl(&["cluster", "remove", &id, "--yes"]).ok();
    assert_ne!(cluster.leader_id(), leader["id"]);
    leader["id"].as_u64().unwrap()
}

/// The removed member's process ends and logs the next step. It cannot start again.
fn assert_removed_member_stays_down(cluster: &Cluster, id: u64) {
    until("the removed member to end", || {
        (member_pid(cluster, id) == 0).then_some(())
    });
    let log = std::fs::read_to_string(cluster.dir.join(format!("log/member-{id}.log"))).unwrap();
    assert!(log.contains("MEMBER_REMOVED"), "{log}");
    assert!(log.contains("a new id"), "{log}");

    let old_config = cluster.dir.join(format!("members/{id}/member.toml"));
    let mut restarted_member = Daemon::member(&old_config);
    assert_eq!(
        until("the member to end", || restarted_member.try_exit_code()),
        Some(1)
    );
    assert!(
        restarted_member.read_log().contains("MEMBER_REMOVED"),
        "{}",
        restarted_member.read_log()
    );
}

/// A member id is never reused, not even by a member with an empty store.
fn assert_id_cannot_be_reused(cluster: &Cluster, id: u64) {
    let config = cluster.configure_joining_member(id, "");
    let _impostor = Daemon::member(&config.path);
    let output = join_when_listening(cluster, &[&config.grpc]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("MEMBER_ID_REUSED"), "{output:?}");
}

/// The agents learn the new member's address, and work with it as their leader.
fn assert_agents_follow_fourth_member(cluster: &Cluster, address: &str) {
    for node in cluster.nodes() {
        let path = Path::new(&node.agent_dir).join("members");
        until("the agent to save the new member's address", || {
            std::fs::read_to_string(&path)
                .ok()
                .filter(|addresses| addresses.contains(address))
        });
    }

    cluster.kctl(&["cluster", "transfer-leader", "4"]).ok();
    assert_eq!(cluster.json(&["cluster", "status"])["leader"], 4);
    cluster.remove("first").ok();
}

fn assert_replacement_is_audited(cluster: &Cluster, removed_id: u64) {
    let records = cluster.json(&["audit"]);
    let has_record = |verb: &str, id: &str| {
        records
            .as_array()
            .unwrap()
            .iter()
            .any(|r| r["verb"] == verb && r["member"] == id)
    };
    assert!(has_record("member.admit", "4"), "{records:#}");
    assert!(
        has_record("member.dismiss", &removed_id.to_string()),
        "{records:#}"
    );
}

fn assert_removals_keep_the_quorum(cluster: &Cluster, fourth_address: &str) {
    // With one of three members down, removing another would lose the quorum.
    let dead_id = other_member_id(cluster, &[4]);
    kill(&member_pid(cluster, dead_id));
    let live_id = other_member_id(cluster, &[4, dead_id]);
    until("the dead member to be reported", || {
        (member(cluster, dead_id)?["state"] == "unreachable").then_some(())
    });
    let output = cluster.kctl(&["cluster", "remove", &live_id.to_string(), "--yes"]);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("MEMBER_QUORUM"), "{output:?}");

    // After a fifth member has joined, the dead one can be removed.
    let MemberFile { path: config, .. } =
        cluster.configure_joining_member(5, &format!("{fourth_address:?}"));
    let _fifth = Daemon::member(&config);
    until(
        "the fifth member, which joins without a command, to vote",
        || (member(cluster, 5)?["role"] == "voter").then_some(()),
    );
    cluster
        .kctl(&["cluster", "remove", &dead_id.to_string(), "--yes"])
        .ok();
}

#[test]
fn a_founder_that_lost_its_data_ends_and_is_replaced() {
    let cluster = Cluster::start_with(3, 1, &["--no-restart"]);
    let founder = cluster.leader();
    let id = founder["id"].as_u64().unwrap();
    stop(&founder["pid"]);
    std::fs::remove_dir_all(founder["data_dir"].as_str().unwrap()).unwrap();

    // It refuses to start empty under its old id, and logs the command that removes it.
    let mut restarted_member = Daemon::member(&cluster.member_config(id));
    assert_eq!(
        until("the member to end", || restarted_member.try_exit_code()),
        Some(1)
    );
    let log = restarted_member.read_log();
    assert!(log.contains("MEMBER_ID_REUSED"), "{log}");
    assert!(log.contains(&format!("kctl cluster remove {id}")), "{log}");

    until("the others to remove it", || {
        let output = cluster.kctl(&["cluster", "remove", &id.to_string(), "--yes"]);
        (output.code == 0).then_some(())
    });
    let join_address =
        member(&cluster, other_member_id(&cluster, &[id])).unwrap()["address"].to_string();
    let _fourth = Daemon::member(&cluster.configure_joining_member(4, &join_address).path);
    until("its replacement to vote", || {
        (member(&cluster, 4)?["role"] == "voter").then_some(())
    });
}

/// The id of a member that is not in `excluded_ids`.
fn other_member_id(cluster: &Cluster, excluded_ids: &[u64]) -> u64 {
    let members = cluster.json(&["cluster", "members"]);
    let ids = members
        .as_array()
        .unwrap()
        .iter()
        .map(|m| m["id"].as_u64().unwrap());
    ids.into_iter()
        .find(|id| !excluded_ids.contains(id))
        .unwrap()
}

#[test]
fn a_restored_cluster_follows_its_approved_nodes_and_changes_none() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let root = cluster.temp();
    let write_release = |name: &str, version: &str| plugins::working(root, name, version);
    cluster.install(&write_release("kept", "1.0.0")).ok();
    cluster.install(&write_release("moved", "1.0.0")).ok();
    cluster.kctl(&["plugin", "pin", "moved"]).ok();
    let backup_file = root.join("backup.tar");
    take_backup(&cluster, &backup_file);

    // After the backup, one plugin is added, one upgraded and one removed.
    cluster.install(&write_release("later", "1.0.0")).ok();
    cluster.kctl(&["plugin", "unpin", "moved"]).ok();
    cluster.install(&write_release("moved", "2.0.0")).ok();
    cluster.remove("kept").ok();
    let before = snapshot_nodes(&cluster);

    // The restored cluster has a new epoch, the number that tells it from the original. So the
    // nodes follow it only after an approval.
    let _restored_member = restore_with_own_token(&cluster, &backup_file);
    wait_until_nodes_are_rejected(&cluster);
    assert_eq!(snapshot_nodes(&cluster), before);
    approve_nodes(&cluster);
    assert_eq!(
        snapshot_nodes(&cluster),
        before,
        "the nodes must not change"
    );
    assert_restore_is_audited(&cluster);

    let pod = Pod::new(&cluster, "pod");
    let mut container = pod.start(&cluster);
    for (name, version) in [
        ("moved", Some("2.0.0")),
        ("later", Some("1.0.0")),
        ("kept", None),
    ] {
        assert_eq!(cluster.loaded_version(&pod.node, name).as_deref(), version);
    }
    container.stop("TERM");
    assert_eq!(snapshot_nodes(&cluster), before);

    // What the cluster has taken over is in its history.
    cluster.undo_release("moved", &[]).ok();
    assert_eq!(
        cluster.loaded_versions("moved"),
        vec![Some("1.0.0".to_owned()); 2]
    );
}

#[test]
fn a_node_that_is_approved_late_does_not_replace_a_newer_decision() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let write_release = |version| plugins::working(cluster.temp(), "moved", version);
    let backup = cluster.temp().join("backup.tar");
    cluster
        .kctl(&["cluster", "backup", backup.to_str().unwrap()])
        .ok();
    cluster.install(&write_release("1.0.0")).ok();
    let _member = restore_with_own_token(&cluster, &backup);
    wait_until_nodes_are_rejected(&cluster);

    let output = cluster.kctl(&["node", "approve", "kong-1"]).ok();
    assert_contains(&output, "group default has moved 1.0.0");
    cluster
        .kctl(&[
            "node",
            "decommission",
            "kong-2",
            "--attest",
            "--yes",
            "-m",
            "lost",
        ])
        .ok();
    cluster.remove("moved").ok();
    cluster
        .kctl(&["node", "decommission", "kong-1", "--yes"])
        .ok();

    // The first approval is for the restore, and the second for the decommission.
    until("the node to return", || {
        cluster.kctl(&["node", "approve", "kong-2"]);
        let status = get_node(&cluster, "kong-2")?;
        (status["found"][0]["name"] == "moved").then_some(())
    });
    cluster.kctl(&["node", "approve", "--all-nodes"]).ok();
    assert_eq!(cluster.json(&["plugin", "list"]), serde_json::json!([]));
}

#[test]
fn a_restored_token_acts_only_after_an_administrator_has_approved_it() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let create = || cluster.json(&["auth", "token", "create", "--role", "operator"]);
    let [kept, leaked, revoked] = [create(), create(), create()];
    let name_of = |token: &Value| format!("token/{}", str_field(token, "id"));
    let run_as = |token: &Value, args: &[&str]| -> KctlOutput {
        let mut kctl = cluster.command(args);
        kctl.env("KCTL_TOKEN", str_field(token, "token"));
        kctl.output().unwrap().into()
    };
    let pod = Pod::new(&cluster, "pod");
    cluster
        .kctl(&["auth", "token", "revoke", &name_of(&revoked)])
        .ok();
    let backup = cluster.temp().join("backup.tar");
    cluster
        .kctl(&["cluster", "backup", backup.to_str().unwrap()])
        .ok();
    cluster
        .kctl(&["auth", "token", "revoke", &name_of(&leaked)])
        .ok();

    let (_member, admin) = restore_and_log_in(&cluster, &backup);
    cluster.kctl(&["status"]).fails_with("TOKEN_RESTORED");
    run_as(&kept, &["node", "list"]).fails_with(&format!("kctl node approve {}", name_of(&kept)));
    assert_contains(&admin.kctl(&["auth", "token", "list"]).ok(), "restored");
    let container = pod.spawn(pod.supervised_command(&[pod.kong(), "start"]));
    until("the join token to be rejected", || {
        container
            .read_log()
            .contains("TOKEN_RESTORED")
            .then_some(())
    });

    admin
        .kctl(&["node", "approve", &name_of(&leaked), &name_of(&revoked)])
        .fails_with("TOKEN_REVOKED");
    admin
        .kctl(&["node", "approve", &name_of(&leaked), "--dry-run"])
        .ok();
    admin.kctl(&["node", "approve", &name_of(&kept)]).ok();
    run_as(&kept, &["node", "approve", "--all-nodes"]).ok();
    run_as(&kept, &["node", "approve", &name_of(&leaked)]).fails_with("ROLE_TOO_LOW");
    run_as(&leaked, &["node", "list"]).fails_with("TOKEN_RESTORED");
    assert_contains(&admin.kctl(&["audit"]).ok(), "token.approve");
}

#[test]
fn after_a_restore_kong_starts_as_it_was_until_a_person_installs_the_backups_release() {
    let cluster = Cluster::start_with(1, 2, &["--no-restart"]);
    let write_release = |version| plugins::working(cluster.temp(), "moved", version);
    cluster.install(&write_release("1.0.0")).ok();
    let backup = cluster.temp().join("backup.tar");
    cluster
        .kctl(&["cluster", "backup", backup.to_str().unwrap()])
        .ok();
    // The cluster is lost in the middle of an upgrade, so its nodes differ.
    let flags = ["--waves", "1,100%", "--pause-after", "1", "--detach"];
    cluster.install_with(&write_release("2.0.0"), &flags).ok();
    until("the first wave to end", || {
        (cluster.newest_operation()["phase"] == "Paused").then_some(())
    });
    let versions = cluster.loaded_versions("moved");
    assert_eq!(versions, ["2.0.0", "1.0.0"].map(|v| Some(v.to_owned())));

    let _member = restore_with_own_token(&cluster, &backup);
    wait_until_nodes_are_rejected(&cluster);
    let output = cluster.kctl(&["node", "approve", "--all-nodes"]).ok();
    assert_contains(&output, "the nodes kong-1 and kong-2 differ");
    let wait_until_held = || {
        until("the node to hold its release", || {
            let status = get_node(&cluster, "kong-1")?;
            (status["state"] == "Live" && status["plugins"][0]["state"] == "held").then_some(())
        });
    };
    wait_until_held();
    let status = cluster.kctl(&["status"]).stdout;
    assert_contains(&status, "this node has 2.0.0, and the backup has 1.0.0");
    assert_contains(
        &status,
        "kctl plugin install DIRECTORY-OF-moved-2.0.0 --all-nodes",
    );
    assert_contains(
        &status,
        "kctl plugin install DIRECTORY-OF-moved-1.0.0 --all-nodes",
    );

    // The boot gate runs as it does for `systemctl restart kong`.
    let node = &cluster.nodes()[0];
    let config = agent_config(node);
    kill(&node.agent_pid);
    stop_kong(node);
    let gate = cluster.kctl(&[
        "node-agent",
        "sync",
        "--once",
        "--config",
        config.to_str().unwrap(),
    ]);
    assert_contains(
        &gate.ok(),
        "moved 2.0.0, which differs from the control plane",
    );
    restart_with_settings(node, &[]);
    let _agent = Daemon::agent(&config);
    wait_until_held();
    assert_eq!(cluster.loaded_versions("moved"), versions);

    cluster.install(&write_release("1.0.0")).ok();
    assert_eq!(
        cluster.loaded_versions("moved"),
        vec![Some("1.0.0".to_owned()); 2]
    );
}

#[test]
fn after_a_restore_a_restarted_container_keeps_its_plugins() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let install = |name, version| cluster.install(&plugins::working(cluster.temp(), name, version));
    let pod = Pod::new(&cluster, "pod");
    let container = pod.start(&cluster);
    install("moved", "1.0.0").ok();
    // While nodes are missing, the restored cluster takes no release over.
    let expect_nodes = |count| cluster.kctl(&["group", "set", "default", "--expect-nodes", count]);
    expect_nodes("3").ok();
    let backup = cluster.temp().join("backup.tar");
    cluster
        .kctl(&["cluster", "backup", backup.to_str().unwrap()])
        .ok();
    expect_nodes("0").ok();
    install("moved", "2.0.0").ok();
    install("later", "1.0.0").ok();

    let _member = restore_with_own_token(&cluster, &backup);
    until("the pod to hold its release", || {
        cluster.kctl(&["node", "approve", "--all-nodes"]);
        let plugins = get_node(&cluster, "pod")?["plugins"].to_string();
        plugins.contains("HELD_AFTER_RESTORE").then_some(())
    });

    drop(container);
    let _container = pod.start(&cluster);
    for (name, version) in [("moved", "2.0.0"), ("later", "1.0.0")] {
        assert_eq!(
            cluster.loaded_version(&pod.node, name).as_deref(),
            Some(version)
        );
    }

    expect_nodes("0").ok();
    until("a repeated approval to take the release over", || {
        let output = cluster.kctl(&["node", "approve", "--all-nodes"]).ok();
        output.contains("has moved 2.0.0").then_some(())
    });
}

fn take_backup(cluster: &Cluster, file: &Path) {
    let path = file.to_str().unwrap();
    cluster.kctl(&["cluster", "backup", path]).ok();
    assert_eq!(
        cluster.kctl(&["cluster", "backup", path]).code,
        exit_code::CONFLICT,
        "a backup must not overwrite another"
    );

    let backup = cluster.json(&["cluster", "inspect", path]);
    assert_eq!(
        backup["manifest"]["plugins"].as_array().unwrap().len(),
        2,
        "{backup:#}"
    );
}

/// What a restore must not change on a node.
#[derive(Debug, PartialEq)]
struct NodeSnapshot {
    footprint: String,
    plugin_files: [Vec<PathBuf>; 3],
    reloads: usize,
}

fn snapshot_nodes(cluster: &Cluster) -> Vec<NodeSnapshot> {
    cluster
        .nodes()
        .iter()
        .map(|node| NodeSnapshot {
            footprint: cluster.footprint(node),
            plugin_files: ["kept", "moved", "later"].map(|name| cluster.plugin_files(node, name)),
            reloads: cluster.sighup_count(node),
        })
        .collect()
}

/// Kills the only member, and restores the backup into a new data directory. Returns the
/// configuration of the restored member.
fn kill_member_and_restore(cluster: &Cluster, file: &Path) -> PathBuf {
    let root = cluster.temp();
    let old_member = cluster.members()[0].clone();
    kill(&old_member["pid"]);
    let config = root.join("restored.toml");
    let text = std::fs::read_to_string(cluster.dir.join("members/1/member.toml")).unwrap();
    let data = root.join("restored");
    std::fs::write(
        &config,
        text.replace(
            old_member["data_dir"].as_str().unwrap(),
            data.to_str().unwrap(),
        ),
    )
    .unwrap();
    let restore = [
        "cluster",
        "restore",
        file.to_str().unwrap(),
        "--config",
        config.to_str().unwrap(),
    ];

    // A truncated backup is rejected.
    let truncated_backup = root.join("cut.tar");
    std::fs::write(&truncated_backup, &std::fs::read(file).unwrap()[..3_000]).unwrap();
    let output = cluster.kctl(&[
        "cluster",
        "restore",
        truncated_backup.to_str().unwrap(),
        "--config",
        config.to_str().unwrap(),
    ]);
    assert_eq!(output.code, exit_code::ERROR, "{output:?}");
    assert!(output.stderr.contains("BACKUP_DAMAGED"), "{output:?}");
    assert!(!data.exists(), "{output:?}");

    let report = cluster.json(&restore);
    assert!(
        report["epoch"].as_u64() > report["former_epoch"].as_u64(),
        "{report}"
    );

    // A second restore into the same directory is rejected.
    let output = cluster.kctl(&restore);
    assert_eq!(output.code, exit_code::CONFLICT, "{output:?}");
    assert!(output.stderr.contains("RESTORE_NOT_EMPTY"), "{output:?}");

    config
}

/// Replaces the member with a restored one. The administrator logs in with its `admin-token`.
fn restore_and_log_in(cluster: &Cluster, file: &Path) -> (Daemon, Workstation) {
    let former = &cluster.members()[0];
    let member = MemberFile {
        path: kill_member_and_restore(cluster, file),
        data_dir: cluster.temp().join("restored"),
        grpc: str_field(former, "grpc").into(),
        http: str_field(former, "http").into(),
    };
    let daemon = Daemon::member(&member.path);
    let admin = Workstation::default();
    admin.login(&member);
    (daemon, admin)
}

/// Like [`restore_and_log_in`], and approves the token that `cluster` uses.
fn restore_with_own_token(cluster: &Cluster, file: &Path) -> Daemon {
    let token: Token = read_admin_token(&cluster.dir).parse().unwrap();
    let (daemon, admin) = restore_and_log_in(cluster, file);
    admin
        .kctl(&["node", "approve", &format!("token/{}", token.id())])
        .ok();
    daemon
}

/// `None` while the restored member does not answer yet.
fn get_node(cluster: &Cluster, id: &str) -> Option<Value> {
    cluster.try_json(&["node", "get", id])
}

fn wait_until_nodes_are_rejected(cluster: &Cluster) {
    for node in cluster.nodes() {
        let id = &node.id;
        until("the node to be rejected", || {
            let status = get_node(cluster, id)?;
            let conditions = status["conditions"].to_string();
            (status["state"] == "Refused" && conditions.contains("EPOCH_CHANGED")).then_some(())
        });
        until("its agent to log the rejection", || {
            let log =
                std::fs::read_to_string(cluster.dir.join(format!("log/agent-{id}.log"))).ok()?;
            let is_logged =
                log.contains("EPOCH_CHANGED") && log.contains(&format!("kctl node approve {id}"));
            is_logged.then_some(())
        });
    }
}

/// Approves all nodes, and checks that the cluster takes over what they run.
fn approve_nodes(cluster: &Cluster) {
    assert_eq!(cluster.kctl(&["node", "approve"]).code, exit_code::USAGE);

    let approve = [
        "node",
        "approve",
        "--all-nodes",
        "-m",
        "the machine was lost",
    ];
    let output = cluster.kctl(&approve).ok();
    for outcome in ["no kept", "later 1.0.0", "moved 2.0.0"] {
        assert_contains(&output, &format!("group default has {outcome}"));
    }
    until("the nodes to match the cluster", || {
        let status = cluster.kctl(&["status"]).stdout;
        status.contains("Nothing needs attention").then_some(())
    });
}

fn assert_restore_is_audited(cluster: &Cluster) {
    let records = cluster.json(&["audit"]);
    let verbs: Vec<_> = records
        .as_array()
        .unwrap()
        .iter()
        .map(|r| r["verb"].as_str().unwrap())
        .collect();
    assert!(verbs.contains(&"cluster.restore"), "{verbs:?}");
    assert!(verbs.contains(&"node.approve"), "{verbs:?}");
    assert_eq!(
        cluster.kctl(&["audit", "verify"]).code,
        0,
        "the chain must continue after the restore"
    );
}
