//! Completion, short names for operations, and lists without headers.

use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::{plugins, until};

use super::refused;

/// What bash offers at the end of `line`, with the script of `kctl completion bash`.
fn offered(config: &std::path::Path, line: &str) -> Vec<String> {
    let script = r#"source <(kctl completion bash)
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
        $(complete -p kctl | sed 's/.*-F \([^ ]*\).*/\1/') kctl "${COMP_WORDS[-1]}"
        echo "${COMPREPLY[@]}""#;
    let path = format!(
        "{}:{}",
        kctl_binary().parent().unwrap().display(),
        std::env::var("PATH").unwrap()
    );
    let mut bash = Command::new("bash");
    bash.args(["-c", script, "bash"])
        .args(line.split(' '))
        .env("PATH", path)
        .env("KCTL_CONFIG", config);

    let ran = KctlOutput::from(bash.output().unwrap());
    assert_eq!((ran.code, ran.err.as_str()), (0, ""), "{line}");
    ran.out
        .split_whitespace()
        .filter(|word| !word.starts_with('-'))
        .map(str::to_owned)
        .collect()
}

#[test]
fn completion_is_silent_when_the_cluster_does_not_answer() {
    let temp = tempfile::tempdir().unwrap();
    let config = temp.path().join("config.toml");
    let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", mute.local_addr().unwrap());
    std::fs::write(
        &config,
        format!("current = 'mute'\n[contexts.mute]\nendpoints = ['{endpoint}']\n"),
    )
    .unwrap();

    assert_eq!(offered(&config, "kctl dash"), ["dashboard"]);
    assert_eq!(offered(&config, "kctl context use "), ["mute"]);
    assert_eq!(offered(&config, "kctl status --context m"), ["mute"]);
    assert_eq!(offered(&config, "kctl node get "), [""; 0]);
    assert_eq!(
        offered(&config, "kctl --context missing node get "),
        [""; 0]
    );
}

#[test]
fn names_and_prefixes_stand_for_operations_and_are_completed() {
    let cluster = Cluster::start(1, 2);
    let ids = [
        "abcd1111-0000-4000-8000-000000000000",
        "abcd2222-0000-4000-8000-000000000000",
    ];
    let install = |version: &str, more: &[&str]| {
        let path = plugins::good(cluster.temp(), "probe", version);
        cluster
            .kctl(
                &[
                    &["plugin", "install", path.to_str().unwrap(), "--all-nodes"],
                    more,
                ]
                .concat(),
            )
            .ok();
    };
    install("1.0.0", &["--request-id", ids[0]]);
    install(
        "2.0.0",
        &[
            "--request-id",
            ids[1],
            "--detach",
            "--canary",
            "1",
            "--pause-after",
            "canary",
        ],
    );
    until("the canary to finish", || {
        (cluster.operation(ids[1])["phase"] == "Paused").then_some(())
    });

    for (line, names) in [
        ("kctl node hold kong-1 ko", vec!["kong-1", "kong-2"]),
        ("kctl plugin remove ", vec!["probe"]),
        ("kctl plugin remove probe --group ", vec!["default"]),
        ("kctl operation promote ", vec!["probe", ids[1]]),
        ("kctl operation logs ab", vec![ids[1], ids[0]]),
    ] {
        until(line, || {
            (offered(&cluster.dir.join("kctl.toml"), line) == names).then_some(())
        });
    }

    assert_eq!(cluster.operation("abcd1")["id"], ids[0]);
    let ambiguous = cluster.kctl(&["operation", "abort", "abcd"]);
    refused(&ambiguous, 5, "ambiguous");
    assert!(
        ids.iter().all(|id| ambiguous.err.contains(id)),
        "{ambiguous:?}"
    );
    refused(
        &cluster.kctl(&["operation", "abort", ""]),
        5,
        "OPERATION_NOT_FOUND",
    );

    let promoted = cluster.json(&["operation", "promote", "probe"]);
    assert!(promoted["id"] == ids[1], "{promoted}");
    assert!(promoted["phase"] == "Succeeded", "{promoted}");
    assert_eq!(cluster.operation("probe")["id"], ids[1]);
    refused(
        &cluster.kctl(&["operation", "pause", "probe"]),
        6,
        "OPERATION_ENDED",
    );

    for (noun, first) in [
        ("node", vec!["kong-1", "kong-2"]),
        ("operation", vec![ids[1], ids[0]]),
    ] {
        let ran = cluster.kctl(&[noun, "list", "--no-headers"]);
        assert_eq!(
            ran.out
                .lines()
                .filter_map(|line| line.split(' ').next())
                .collect::<Vec<_>>(),
            first
        );
    }
    until("the node to show its value of plugins", || {
        let shown = cluster.kctl(&["node", "get", "kong-1"]).out;
        let line = shown
            .lines()
            .find(|line| line.starts_with("  plugins = "))?;
        (line.contains("probe") && line.contains("kong.conf")).then_some(())
    });
}
