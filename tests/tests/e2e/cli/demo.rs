//! `kctl dev --once`, the first command of the README.

use std::process::Command;

use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::output::assert_contains;

fn build_demo_command() -> Command {
    let mut command = Command::new(kctl_binary());
    command.args(["dev", "--once", "--members", "1", "--nodes", "2"]);
    command
}

fn run_demo(command: &mut Command) -> String {
    KctlOutput::from(command.output().unwrap()).ok()
}

#[test]
fn the_demo_stops_its_bad_upgrade_before_a_client_meets_it() {
    // The demo must use its own cluster, even if the environment names another.
    let text = run_demo(build_demo_command().env("KCTL_CONTEXT", "production"));

    assert_contains(&text, "REHEARSAL_FAILED");
    assert_contains(&text, "✔ Removed hello-kctl");
    assert!(!text.contains("not measured"), "{text}");
    let result = text.lines().last().unwrap();
    assert_contains(result, "got HTTP 200");
    assert!(!result.contains("got HTTP 500"), "{text}");
}

#[test]
fn without_a_rehearsal_the_demo_rolls_back_and_counts_the_failed_requests() {
    let text = run_demo(build_demo_command().args(["--kong-version", "2.8.5"]));

    assert_contains(&text, "Rolled back");
    assert_contains(text.lines().last().unwrap(), "got HTTP 500");
}
