//! The sealing key: members check it, and it can be added and changed while the cluster runs.

use std::fs;
use std::path::Path;

use kctl_net::tls::write_private;
use kctl_tests::cluster::Cluster;
use kctl_tests::daemon::{Daemon, MemberFile, Workstation, prepend};
use kctl_tests::process::stop;
use kctl_tests::until;

/// Writes a file with one key for each digit.
fn write_keys(file: &Path, digits: &str) -> String {
    let lines: String = digits
        .chars()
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
    let setting = write_keys(&file, "a");
    let mut members: [Option<Daemon>; 3] = Default::default();
    let mut restart = |id: usize| {
        match members[id - 1].take() {
            Some(running) => drop(running),
            None => stop(&cluster.members()[id - 1]["pid"]),
        }
        members[id - 1]
            .insert(Daemon::member(&cluster.member_config(id as u64)))
            .until_said("member is up");
    };
    let changed = || {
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
    (1..=3).for_each(|id| prepend(&cluster.member_config(id), &setting));

    restart(1);
    until("the warning", || {
        cluster
            .kctl(&["status"])
            .out
            .contains("have it first: 2, 3")
            .then_some(())
    });
    (2..=3).for_each(&mut restart);
    changed();

    write_keys(&file, "ba");
    (1..=3).for_each(&mut restart);
    changed();
    write_keys(&file, "b");
    (1..=3).for_each(&mut restart);

    // The configurations and the authority were sealed two keys ago.
    until("the secret", || {
        cluster
            .kctl(&["config", "export", "--with-secrets"])
            .out
            .contains("opensesame")
            .then_some(())
    });
    cluster.kctl(&["cluster", "ca", "rotate"]).ok();
    members[0].take();
    write_keys(&file, "a");
    Daemon::member(&cluster.member_config(1)).fails_with("SEALING_KEY_WRONG");
}

#[test]
fn a_member_without_the_key_neither_joins_nor_starts() {
    let desk = Workstation::default();
    let own = desk.dir().join("own.key");
    let other = desk.dir().join("other.key");
    let first = MemberFile::write(desk.dir(), 1, "https", &write_keys(&own, "a"));
    let running = Daemon::member(&first.path);
    desk.login(&first);
    let line = desk.kctl(&["cluster", "token", "create"]).ok();
    let token = format!("join_token = {:?}", line.split_whitespace().last().unwrap());
    let second = MemberFile::write(desk.dir(), 2, "https", &token);
    let voters = || {
        desk.kctl(&["cluster", "members"])
            .ok()
            .matches("voter")
            .count()
    };

    Daemon::member(&second.path).fails_with("SEALING_KEY_WRONG");
    prepend(&second.path, &write_keys(&other, "b"));
    Daemon::member(&second.path).fails_with("SEALING_KEY_WRONG");
    assert_eq!(desk.kctl(&["cluster", "members"]).ok().lines().count(), 2);
    write_keys(&other, "a");
    let _joined = Daemon::member(&second.path);
    until("the second voter", || (voters() == 2).then_some(()));

    drop(running);
    let text = fs::read_to_string(&first.path).unwrap();
    fs::write(
        &first.path,
        text.replace("sealing_key_file", "# sealing_key_file"),
    )
    .unwrap();
    Daemon::member(&first.path).fails_with("SEALING_KEY_WRONG");
}
