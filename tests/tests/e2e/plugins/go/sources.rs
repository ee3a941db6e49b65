//! Executables as the source of a plugin: which ones kctl accepts, and how the cluster signs,
//! stores and transfers them.
//!
//! A plugin in Go prints its name, version and schema when it is run with `-dump`.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use kctl_protocol::spec::DUMP_FILE;
use kctl_tests::cluster::Cluster;
use kctl_tests::go::{self, Mode, NAME};
use kctl_tests::kong_nodes::str_field;
use kctl_tests::native::change_architecture;
use kctl_tests::output::assert_contains;
use kctl_tests::until;
use serde_json::Value;

use super::{NEWEST_KONG, conf, install, start_cluster};

/// The largest executable that kctl accepts.
const MAX_EXECUTABLE_BYTES: u64 = 128 << 20;
/// Enough bytes for the executable's last line, which the simulated plugin server reads.
const TAIL_BYTES: usize = 64;

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn go_sources_and_executables_of_another_architecture_are_rejected() {
    let Some(cluster) = start_cluster(1, NEWEST_KONG) else {
        return;
    };
    let node = &cluster.nodes()[0];
    let sources = cluster.temp().join(NAME);
    let original = conf(node);

    // Neither Go sources nor an arbitrary program are a plugin.
    fs::create_dir(&sources).unwrap();
    fs::write(sources.join("main.go"), "package main").unwrap();
    cluster
        .install(&sources)
        .fails_with("go build -o my-auth .");
    cluster
        .install(Path::new("/bin/true"))
        .fails_with("with -dump prints what is not JSON");

    let native_executable = go::build(cluster.temp(), "1.0.0", Mode::Rootless);
    let foreign_executable = sources.join("my-auth-linux-arm64");
    fs::copy(&native_executable, &foreign_executable).unwrap();
    change_architecture(&foreign_executable);
    cluster
        .install(&foreign_executable)
        .fails_with("cannot run its -dump");

    // With the output of `-dump` in a file, kctl need not run the executable. The control plane
    // then rejects the release, because it has no executable for the node's architecture.
    let dump = r#"{"Plugins": [{"Name": "my-auth", "Version": "1.0.0", "Priority": 1, "Schema": {"name": "my-auth",
        "fields": [{"config": {"type": "record", "fields": [{"other": {"type": "string"}}]}}]}}]}"#;
    fs::write(sources.join(DUMP_FILE), dump).unwrap();
    cluster
        .install(&sources)
        .fails_with(&format!("node {} needs an executable for", node.id));

    // An executable that can run must agree with the saved dump.
    fs::copy(&native_executable, sources.join(NAME)).unwrap();
    cluster
        .install(&sources)
        .fails_with("differs from the kctl-dump.json");
    assert_eq!(cluster.sighup_count(node), 0);
    assert_eq!(conf(node), original);

    // Each build may be a source of its own.
    let builds = [path(&foreign_executable), path(&native_executable)];
    let output = cluster.kctl(
        &[
            &["plugin", "install", "--all-nodes", "--dry-run"],
            &builds[..],
        ]
        .concat(),
    );
    assert_contains(&output.stderr, "for amd64, arm64");
    output.ok();

    // Without the wrong dump, the same version installs, with both executables.
    fs::remove_file(sources.join(DUMP_FILE)).unwrap();
    let output = cluster.install(&sources);
    assert_eq!(output.code, 0, "{output:?}");
    assert!(output.stderr.contains("for amd64, arm64"), "{output:?}");
}

#[test]
fn a_signed_release_is_the_same_after_a_pull_and_a_backup() {
    let Some(cluster) = start_cluster(1, NEWEST_KONG) else {
        return;
    };
    let [key, pulled_file, backup] =
        ["key", "pulled.tar.gz", "backup"].map(|name| cluster.temp().join(name));
    let program = go::build(cluster.temp(), "1.0.0", Mode::Good);

    // The group accepts only signed releases.
    cluster
        .kctl(&["plugin", "keygen", "--file", path(&key)])
        .ok();
    cluster
        .kctl(&[
            "group",
            "set",
            "default",
            "--signed-by",
            path(&key.with_extension("pub")),
        ])
        .ok();
    cluster.install(&program).fails_with("SIGNATURE_MISSING");
    cluster
        .kctl(&[
            "plugin",
            "sign",
            path(&program),
            "--key",
            path(&key.with_extension("key")),
        ])
        .ok();
    cluster.install(&program).ok();

    // The pulled file equals the installed release, and a newer build does not.
    cluster
        .kctl(&["plugin", "pull", NAME, "--file", path(&pulled_file)])
        .ok();
    assert_contains(
        &cluster
            .kctl(&["plugin", "diff", NAME, path(&pulled_file)])
            .ok(),
        "no differences",
    );

    let newer = go::build(cluster.temp(), "1.1.0", Mode::Good);
    let diff = cluster.kctl(&["plugin", "diff", NAME, path(&newer)]).ok();
    assert!(diff.contains("Binary files"), "{diff}");
    assert!(diff.contains("no schema field differs"), "{diff}");

    cluster.remove(NAME).ok();
    cluster.install(&pulled_file).ok();
    cluster.kctl(&["cluster", "backup", path(&backup)]).ok();
}

/// The most memory that a process has had, in MiB.
fn peak_memory_mib(pid: &Value) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

#[test]
fn members_and_agents_do_not_hold_an_executable_in_memory() {
    if !go::can_build() {
        return;
    }
    let cluster = Cluster::start(3, 1);
    install(&cluster, "1.0.0", Mode::Good).ok();
    let members = cluster
        .members()
        .into_iter()
        .map(|member| member["pid"].clone());
    let pids: Vec<Value> = members
        .chain([cluster.nodes()[0].agent_pid.clone()])
        .collect();
    let before: Vec<u64> = pids.iter().map(peak_memory_mib).collect();

    // Pad the executable to the limit, and repeat its last bytes at the new end.
    let program = go::build(cluster.temp(), "2.0.0", Mode::Good);
    let bytes = fs::read(&program).unwrap();
    let mut file = File::options().append(true).open(&program).unwrap();
    file.set_len(MAX_EXECUTABLE_BYTES - TAIL_BYTES as u64)
        .unwrap();
    file.write_all(&bytes[bytes.len() - TAIL_BYTES..]).unwrap();
    cluster.install(&program).ok();
    let has_both_artifacts = |member: &Value| {
        let files = fs::read_dir(Path::new(str_field(member, "data_dir")).join("artifacts"))
            .unwrap()
            .flatten();
        files
            .filter(|file| file.path().extension().is_some_and(|end| end == "tar"))
            .count()
            == 2
    };
    until("every member to have it", || {
        cluster
            .members()
            .iter()
            .all(has_both_artifacts)
            .then_some(())
    });
    cluster
        .kctl(&["cluster", "backup", path(&cluster.temp().join("backup"))])
        .ok();

    // No process has grown by even a quarter of the executable's size.
    let growth_mib: Vec<u64> = pids
        .iter()
        .zip(before)
        .map(|(pid, before)| peak_memory_mib(pid).saturating_sub(before))
        .collect();
    assert!(growth_mib.iter().all(|mib| *mib < 32), "{growth_mib:?}");

    // One more byte exceeds the limit.
    file.write_all(b"\n").unwrap();
    cluster.install(&program).fails_with("ARCHIVE_TOO_LARGE");
}
