//! Help through a pipe, and commands that a new user guesses.

use kctl_tests::cluster::Cluster;
use kctl_tests::{exit_code, plugins};

use super::{assert_error, kctl_offline};

#[test]
fn the_help_begins_with_three_commands() {
    let text = kctl_offline(&["--help"]).ok();
    let commands = text
        .lines()
        .take(6)
        .filter(|line| line.starts_with("  kctl "));
    assert_eq!(commands.count(), 3, "{text}");
}

#[test]
fn only_the_long_help_has_rare_options() {
    let short = kctl_offline(&["-o", "json", "plugin", "install", "-h"]).ok();
    assert!(short.lines().count() <= 40, "{short}");
    assert!(short.contains("--dry-run"), "{short}");
    for args in [
        ["plugin", "install", "--help"],
        ["help", "plugin", "install"],
    ] {
        assert!(kctl_offline(&args).ok().contains("--progress-deadline"));
    }
}

#[test]
fn guesses_work_or_name_the_command() {
    let cluster = Cluster::start(1, 1);
    cluster
        .install(&plugins::working(cluster.temp(), "aa", "1.0.0"))
        .ok();
    assert_eq!(cluster.json(&["get", "plugins"])[0]["name"], "aa");

    let uninstall = cluster.kctl(&["uninstall", "aa", "--all-nodes", "-y"]);
    assert_error(
        &uninstall,
        exit_code::USAGE,
        "kctl plugin remove aa --all-nodes -y",
    );

    cluster
        .kctl(&["plugin", "install", "rate-limiting", "--all-nodes"])
        .fails_with("kctl config set rate-limiting");
    cluster
        .kctl(&["plugin", "enable", "cors"])
        .fails_with("kctl config set cors");
}
