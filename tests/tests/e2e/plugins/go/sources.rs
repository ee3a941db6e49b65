//! What the command line makes of executables, and how they travel through the cluster.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use kctl_shared::spec::{Architecture, DUMP};
use kctl_tests::cluster::Cluster;
use kctl_tests::go::{self, Mode, NAME};
use kctl_tests::shapes::text;
use kctl_tests::until;
use serde_json::Value;

use super::{NEWEST, cluster, conf, install};

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Makes an executable claim the architecture that this machine does not have.
fn make_foreign(executable: &Path) {
    let machine = if Architecture::own() == Some(Architecture::Amd64) {
        0xb7
    } else {
        0x3e
    };
    File::options()
        .write(true)
        .open(executable)
        .unwrap()
        .write_all_at(&[machine], 18)
        .unwrap();
}

#[test]
fn sources_and_missing_architectures_change_nothing() {
    let Some(cluster) = cluster(1, NEWEST) else {
        return;
    };
    let node = &cluster.nodes()[0];
    let sources = cluster.temp().join(NAME);
    let original = conf(node);
    fs::create_dir(&sources).unwrap();
    fs::write(sources.join("main.go"), "package main").unwrap();
    cluster
        .install(&sources)
        .fails_with("go build -o my-auth .");
    cluster
        .install(Path::new("/bin/true"))
        .fails_with("with -dump prints what is not JSON");

    let own = go::build(cluster.temp(), "1.0.0", Mode::Rootless);
    let foreign = sources.join("my-auth-linux-arm64");
    fs::copy(&own, &foreign).unwrap();
    make_foreign(&foreign);
    cluster.install(&foreign).fails_with("cannot run its -dump");

    // With its description, the command needs to run nothing, and the leader finds that no node could.
    let described = r#"{"Plugins": [{"Name": "my-auth", "Version": "1.0.0", "Priority": 1, "Schema": {"name": "my-auth",
        "fields": [{"config": {"type": "record", "fields": [{"other": {"type": "string"}}]}}]}}]}"#;
    fs::write(sources.join(DUMP), described).unwrap();
    cluster.install(&sources).fails_with(&format!(
        "node {} needs an executable for",
        text(node, "id")
    ));
    fs::copy(&own, sources.join(NAME)).unwrap();
    cluster
        .install(&sources)
        .fails_with("differs from the kctl-dump.json");
    assert_eq!((cluster.hups(node), conf(node)), (0, original));

    // No failure has used up the version.
    fs::remove_file(sources.join(DUMP)).unwrap();
    let installed = cluster.install(&sources);
    assert!(installed.code == 0, "{installed:?}");
    assert!(installed.err.contains("for amd64, arm64"), "{installed:?}");
}

#[test]
fn a_signed_release_is_the_same_after_a_pull_and_a_backup() {
    let Some(cluster) = cluster(1, NEWEST) else {
        return;
    };
    let [key, pulled, backup] =
        ["key", "pulled.tar.gz", "backup"].map(|name| cluster.temp().join(name));
    let program = go::build(cluster.temp(), "1.0.0", Mode::Good);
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

    cluster
        .kctl(&["plugin", "pull", NAME, "--file", path(&pulled)])
        .ok();
    assert!(
        cluster
            .kctl(&["plugin", "diff", NAME, path(&pulled)])
            .ok()
            .contains("no differences")
    );
    let newer = go::build(cluster.temp(), "1.1.0", Mode::Good);
    let diff = cluster.kctl(&["plugin", "diff", NAME, path(&newer)]).ok();
    assert!(diff.contains("Binary files"), "{diff}");
    assert!(diff.contains("no schema field differs"), "{diff}");

    cluster.remove(NAME).ok();
    cluster.install(&pulled).ok();
    cluster.kctl(&["cluster", "backup", path(&backup)]).ok();
}

/// The most memory that a process has had, in MiB.
fn peak(pid: &Value) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() >> 10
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
        .chain([cluster.nodes()[0]["agent_pid"].clone()])
        .collect();
    let before: Vec<u64> = pids.iter().map(peak).collect();

    // The last line stays last.
    let program = go::build(cluster.temp(), "2.0.0", Mode::Good);
    let bytes = fs::read(&program).unwrap();
    let mut file = File::options().append(true).open(&program).unwrap();
    file.set_len((128 << 20) - 64).unwrap();
    file.write_all(&bytes[bytes.len() - 64..]).unwrap();
    cluster.install(&program).ok();
    let has_both = |member: &Value| {
        let files = fs::read_dir(Path::new(text(member, "data_dir")).join("artifacts"))
            .unwrap()
            .flatten();
        files
            .filter(|file| file.path().extension().is_some_and(|end| end == "tar"))
            .count()
            == 2
    };
    until("every member to have it", || {
        cluster.members().iter().all(has_both).then_some(())
    });
    cluster
        .kctl(&["cluster", "backup", path(&cluster.temp().join("backup"))])
        .ok();

    let grown: Vec<u64> = pids
        .iter()
        .zip(before)
        .map(|(pid, before)| peak(pid).saturating_sub(before))
        .collect();
    assert!(grown.iter().all(|mib| *mib < 32), "{grown:?}");
    file.write_all(b"\n").unwrap();
    cluster.install(&program).fails_with("ARCHIVE_TOO_LARGE");
}
