//! The sealing key, with which members encrypt the secrets that they store.
//!
//! A key file may hold several keys. The cluster switches to the first one once every member has
//! it first, so the key can be added and changed by a rolling restart.

use std::fs;
use std::path::Path;

use kctl_net::tls::write_private;
use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::{Daemon, MemberFile, Workstation, prepend};
use kctl_tests::output::wait_for_status;
use kctl_tests::process::stop;
use kctl_tests::until;

/// Writes a key file with these keys, in order. Each key is one hex digit, repeated 64 times.
/// Returns the line of a member's configuration that names the file.
fn write_keys(file: &Path, keys: &[char]) -> String {
    let lines: String = keys
        .iter()
        .map(|digit| format!("{}\n", digit.to_string().repeat(64)))
        .collect();
    write_private(file, lines.as_bytes()).unwrap();
    format!("sealing_key_file = {file:?}")
}

#[test]
fn a_key_is_added_and_changed_member_by_member_without_losing_a_secret() {
    let cluster = Cluster::start_with(3, 1, &["--no-restart"]);
    cluster
        .kctl(&[
            "config",
            "set",
            "request-termination",
            "message=opensesame",
            "-y",
        ])
        .ok();
    let file = cluster.temp().join("sealing.key");
    let setting = write_keys(&file, &['a']);
    let mut members: [Option<Daemon>; 3] = Default::default();
    let mut restart = |id: usize| {
        // A member's first process belongs to the cluster, and later ones to this test.
        match members[id - 1].take() {
            Some(process) => drop(process),
            None => stop(&cluster.members()[id - 1]["pid"]),
        }
        let process = Daemon::member(&cluster.member_config(id as u64));
        process.wait_for_log("member is up");
        members[id - 1] = Some(process);
    };
    let wait_for_key_change = || {
        let logs = [1, 2, 3].map(|id| cluster.member_config(id).with_extension("log"));
        let has_changed = |log| {
            fs::read_to_string(log)
                .unwrap()
                .contains("has changed its sealing key")
        };
        until("all members to change the key", || {
            logs.iter().all(has_changed).then_some(())
        });
    };

    for id in 1..=3 {
        prepend(&cluster.member_config(id), &setting);
    }

    // Add key a. Until all members have it, the status names those that do not.
    restart(1);
    wait_for_status(&cluster, "have it first: 2, 3");
    (2..=3).for_each(&mut restart);
    wait_for_key_change();

    // Put key b in front of a, and then drop a.
    write_keys(&file, &['b', 'a']);
    (1..=3).for_each(&mut restart);
    wait_for_key_change();
    write_keys(&file, &['b']);
    (1..=3).for_each(&mut restart);

    // After both changes of the key, the members can still decrypt the plugin's configuration and
    // the key of the certificate authority.
    until("the secret", || {
        cluster
            .kctl(&["config", "export", "--with-secrets"])
            .stdout
            .contains("opensesame")
            .then_some(())
    });
    cluster.kctl(&["cluster", "ca", "rotate"]).ok();

    // The former key no longer starts a member.
    drop(members[0].take());
    write_keys(&file, &['a']);
    Daemon::member(&cluster.member_config(1)).fails_with("SEALING_KEY_WRONG");
}

#[test]
fn a_member_without_the_key_neither_joins_nor_starts() {
    let workstation = Workstation::default();
    let first_key_file = workstation.dir().join("own.key");
    let second_key_file = workstation.dir().join("other.key");
    let first = MemberFile::write(
        workstation.dir(),
        1,
        "https",
        &write_keys(&first_key_file, &['a']),
    );
    let process = Daemon::member(&first.path);
    workstation.login(&first);
    let line = workstation.kctl(&["cluster", "token", "create"]).ok();
    let token = format!("join_token = {:?}", line.split_whitespace().last().unwrap());
    let second = MemberFile::write(workstation.dir(), 2, "https", &token);
    let voter_count = || {
        workstation
            .kctl(&["cluster", "members"])
            .ok()
            .matches("voter")
            .count()
    };

    // The second member cannot join without a key, or with a different one. So the list of members
    // keeps two lines: its header and the first member.
    Daemon::member(&second.path).fails_with("SEALING_KEY_WRONG");
    prepend(&second.path, &write_keys(&second_key_file, &['b']));
    Daemon::member(&second.path).fails_with("SEALING_KEY_WRONG");
    assert_eq!(
        workstation
            .kctl(&["cluster", "members"])
            .ok()
            .lines()
            .count(),
        2
    );

    // With the cluster's key, it joins.
    write_keys(&second_key_file, &['a']);
    let _joined = Daemon::member(&second.path);
    until("the second voter", || (voter_count() == 2).then_some(()));

    // A member that loses its key does not start again.
    drop(process);
    let text = fs::read_to_string(&first.path).unwrap();
    fs::write(
        &first.path,
        text.replace("sealing_key_file", "# sealing_key_file"),
    )
    .unwrap();
    Daemon::member(&first.path).fails_with("SEALING_KEY_WRONG");
}
