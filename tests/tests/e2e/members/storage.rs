//! Deleting releases, lost files and full disks (docs/reference/plugins.md, docs/reference/monitoring.md).

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kctl_tests::cluster::{Cluster, KctlOutput};
use kctl_tests::daemon::{Daemon, prepend};
use kctl_tests::extra_nodes::agent_config;
use kctl_tests::kong_nodes::str_field;
use kctl_tests::output::{assert_contains, wait_for_status};
use kctl_tests::process::{kill, stop};
use kctl_tests::small_filesystem::SmallFilesystem;
use kctl_tests::{plugins, until};
use serde_json::Value;

/// Installs a release of `geo` that contains the text `key-of-VERSION`.
fn install(cluster: &Cluster, version: &str) {
    let source = plugins::with_code(
        cluster.temp(),
        "geo",
        version,
        &format!("-- key-of-{version}"),
    );
    run(
        cluster,
        &format!(
            "plugin install {} --all-nodes --allow-downgrade",
            source.display()
        ),
    )
    .ok();
}

fn start_with_three_releases(members: usize) -> Cluster {
    let cluster = Cluster::start_with(members, 1, &["--no-restart"]);
    for version in ["1.0.0", "2.0.0", "3.0.0"] {
        install(&cluster, version);
    }
    cluster
}

fn run(cluster: &Cluster, line: &str) -> KctlOutput {
    let mut command = cluster.command(&Vec::from_iter(line.split(' ')));
    command.current_dir(cluster.temp()).output().unwrap().into()
}

/// The files in or below `path` that contain the release's text.
fn find_copies(path: &Path, version: &str) -> Vec<PathBuf> {
    let output = Command::new("grep")
        .args(["-rlF", &format!("key-of-{version}")])
        .arg(path)
        .output()
        .unwrap();
    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .map(PathBuf::from)
        .collect()
}

fn data_dir_of(member: &Value) -> &Path {
    Path::new(str_field(member, "data_dir"))
}

#[test]
fn a_pruned_release_leaves_backups_and_a_member_that_was_down() {
    let cluster = start_with_three_releases(3);
    let members = cluster.dir.join("members");
    until("three copies", || {
        (find_copies(&members, "1.0.0").len() == 3).then_some(())
    });
    let follower = cluster.follower();
    kill(&follower["pid"]);

    assert_contains(
        &run(&cluster, "plugin prune --keep 1 --dry-run").ok(),
        "1 release to delete",
    );
    assert_eq!(find_copies(&members, "1.0.0").len(), 3);
    let result = run(&cluster, "plugin prune --keep 1 -y").ok();
    assert_contains(&result, "kept: the next undo");
    assert_contains(&result, &format!("leave member {} later", follower["id"]));
    assert_eq!(find_copies(&members, "1.0.0").len(), 1);

    run(&cluster, "cluster backup backup.tar").ok();
    let backup = cluster.temp().join("backup.tar");
    assert_eq!(find_copies(&backup, "1.0.0").len(), 0);
    assert_eq!(find_copies(&backup, "2.0.0").len(), 1);

    let _follower = Daemon::member(&cluster.member_config(follower["id"].as_u64().unwrap()));
    until("no copy", || {
        find_copies(&members, "1.0.0").is_empty().then_some(())
    });
    assert_contains(&run(&cluster, "history 1").ok(), "release 1.0.0 was pruned");
    assert_contains(&run(&cluster, "audit").ok(), "release.prune");
    run(&cluster, "undo --plugin geo -y").ok();
}

#[test]
fn a_prune_that_finds_its_release_deleted_reports_the_deletion() {
    let command = "plugin prune geo@1.0.0 --request-id 6f1c1f0e-3b0a-4c55-9d57-0a4f5e2b7c11";
    let cluster = start_with_three_releases(1);
    let kctl = cluster.command(&[]);
    let transcript = cluster.temp().join("transcript");
    let read_transcript = || fs::read_to_string(&transcript).unwrap_or_default();
    // `script` gives the command a terminal, so that it pauses for a confirmation.
    let mut prune = Command::new("script")
        .args([
            "--flush",
            "--return",
            "--command",
            &format!("\"$PROGRAM\" {command}"),
        ])
        .arg(&transcript)
        .env("PROGRAM", kctl.get_program())
        .envs(
            kctl.get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        )
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    until("the question", || {
        read_transcript().contains("Type yes").then_some(())
    });

    // This has the effect of a first try whose answer was lost.
    run(&cluster, &format!("{command} -y")).ok();
    let mut keyboard = prune.stdin.take().unwrap();
    keyboard.write_all(b"yes\n").unwrap();

    assert!(prune.wait().unwrap().success(), "{}", read_transcript());
    assert_contains(&read_transcript(), "pruned 1 release");
}

#[test]
fn a_member_that_is_killed_before_it_deletes_the_files_does_so_at_its_start() {
    let cluster = start_with_three_releases(1);
    let members = cluster.dir.join("members");
    let file = find_copies(&members, "1.0.0").remove(0);
    let bytes = fs::read(&file).unwrap();

    // This leaves the disk as a kill does between the commit and the deletion.
    run(&cluster, "plugin prune --keep 1 -y").ok();
    kill(&cluster.members()[0]["pid"]);
    fs::write(&file, bytes).unwrap();

    let _member = Daemon::member(&cluster.member_config(1));
    until("the file to go", || (!file.exists()).then_some(()));
    assert_eq!(find_copies(&members, "2.0.0").len(), 1);
}

#[test]
fn only_the_undo_can_be_given_up() {
    let cluster = start_with_three_releases(1);
    run(&cluster, "plugin prune geo@3.0.0 -y --give-up-undo").fails_with("group default runs it");
    run(&cluster, "plugin prune geo@2.0.0 -y").fails_with("--give-up-undo");
    run(&cluster, "plugin prune geo@2.0.0 -y --give-up-undo").ok();
    run(&cluster, "plugin pull geo@2.0.0").fails_with("ARTIFACT_NOT_FOUND");
    run(&cluster, "undo --plugin geo -y").fails_with("geo 2.0.0 was pruned");

    run(&cluster, "undo --to 1 --pause-after canary --detach").ok();
    cluster.wait_for_reason("geo", "CANARY_PAUSED");
    run(&cluster, "plugin prune geo@1.0.0 -y --give-up-undo").fails_with("uses it");
}

#[test]
fn an_install_beside_a_prune_keeps_its_release() {
    let cluster = start_with_three_releases(3);
    for version in ["1.0.0", "2.0.0", "3.0.0"] {
        std::thread::scope(|scope| {
            // Either may come first, so the prune may be rejected.
            scope.spawn(|| run(&cluster, &format!("plugin prune geo@{version} -y")));
            install(&cluster, version);
        });
        assert!(find_copies(&cluster.dir.join("members"), version).len() >= 2);
    }
}

#[test]
fn a_lost_release_is_named_and_stops_backups_until_it_is_pruned() {
    let cluster = start_with_three_releases(1);
    fs::remove_file(&find_copies(&cluster.dir.join("members"), "1.0.0")[0]).unwrap();
    wait_for_status(&cluster, "the files of geo 1.0.0");
    run(&cluster, "cluster backup backup.tar").fails_with("kctl plugin prune geo@1.0.0");

    run(&cluster, "plugin prune geo@1.0.0 -y").ok();
    run(&cluster, "cluster backup backup.tar").ok();
    wait_for_status(&cluster, "Nothing needs attention");
}

#[test]
fn keep_releases_prunes_all_that_nothing_needs() {
    let cluster = start_with_three_releases(1);
    let member = &cluster.members()[0];
    stop(&member["pid"]);
    let config = &cluster.member_config(1);
    prepend(config, "keep_releases = 1\n");
    let _member = Daemon::member(config);

    let data_dir = data_dir_of(member);
    until("the oldest release to go", || {
        find_copies(data_dir, "1.0.0").is_empty().then_some(())
    });
    assert_eq!(find_copies(data_dir, "2.0.0").len(), 1);
}

fn move_to_small_disk(directory: &Path) -> Option<SmallFilesystem> {
    let former = directory.with_extension("former");
    fs::rename(directory, &former).unwrap();
    let disk = SmallFilesystem::mount(directory, "size=200m")?;
    let status = Command::new("cp")
        .arg("-aT")
        .args([&former, directory])
        .status()
        .unwrap();
    assert!(status.success());
    Some(disk)
}

#[test]
fn a_members_low_disk_is_named() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let member = &cluster.members()[0];
    stop(&member["pid"]);
    let Some(disk) = move_to_small_disk(data_dir_of(member)) else {
        return;
    };
    let _member = Daemon::member(&cluster.member_config(1));
    wait_for_status(&cluster, "Nothing needs attention");

    disk.fill(25 << 20);
    let status = wait_for_status(&cluster, "DISK_LOW");
    assert_contains(&status, str_field(member, "data_dir"));
    assert_contains(&run(&cluster, "doctor").stdout, "of 200.0 MiB free");
}

#[test]
fn an_agent_names_its_full_disk_and_goes_on_when_space_returns() {
    let cluster = Cluster::start_with(1, 1, &["--no-restart"]);
    let node = &cluster.nodes()[0];
    stop(&node.agent_pid);
    let Some(disk) = move_to_small_disk(Path::new(&node.agent_dir)) else {
        return;
    };
    let mut agent = Daemon::agent(&agent_config(node));
    install(&cluster, "1.0.0");
    wait_for_status(&cluster, "Nothing needs attention");

    let ballast = disk.fill(0);
    wait_for_status(&cluster, "DISK_FULL");
    let id = run(&cluster, "plugin remove geo --all-nodes -y --detach").ok();
    wait_for_status(&cluster, "the agent cannot write");
    assert_eq!(agent.try_exit_code(), None);
    assert_contains(&run(&cluster, "doctor").stdout, "of 200.0 MiB free");

    agent.stop();
    wait_for_status(&cluster, "has not been heard");
    let _started_on_full_disk = Daemon::agent(&agent_config(node));
    wait_for_status(&cluster, "the agent cannot write");

    fs::remove_file(ballast).unwrap();
    assert_eq!(cluster.wait_until_ended(id.trim())["phase"], "Succeeded");
}
