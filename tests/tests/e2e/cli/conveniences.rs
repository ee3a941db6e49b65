//! Completion, short names for operations, and lists without headers.

use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::{exit_code, plugins, until};

use super::assert_error;

const NO_COMPLETIONS: [&str; 0] = [];

/// What bash offers at the end of `line`, with the script of `kctl completion bash`.
fn complete_in_bash(config: &std::path::Path, line: &str) -> Vec<String> {
    // Load the script, set the variables that bash would set on Tab, and call the function that
    // the script has registered for kctl.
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

    let output = KctlOutput::from(bash.output().unwrap());
    assert_eq!(output.code, 0, "{line}");
    assert_eq!(output.stderr.as_str(), "", "{line}");
    output
        .stdout
        .split_whitespace()
        .filter(|word| !word.starts_with('-'))
        .map(str::to_owned)
        .collect()
}

#[test]
fn completion_is_silent_when_the_cluster_does_not_answer() {
    let temp = tempfile::tempdir().unwrap();
    let config = temp.path().join("config.toml");
    // This socket accepts connections, but never answers.
    let silent_server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", silent_server.local_addr().unwrap());
    std::fs::write(
        &config,
        format!("current = 'mute'\n[contexts.mute]\nendpoints = ['{endpoint}']\n"),
    )
    .unwrap();

    // Commands and contexts need no cluster. The names of nodes do.
    assert_eq!(complete_in_bash(&config, "kctl dash"), ["dashboard"]);
    assert_eq!(complete_in_bash(&config, "kctl context use "), ["mute"]);
    assert_eq!(
        complete_in_bash(&config, "kctl status --context m"),
        ["mute"]
    );
    assert_eq!(complete_in_bash(&config, "kctl node get "), NO_COMPLETIONS);
    assert_eq!(
        complete_in_bash(&config, "kctl --context missing node get "),
        NO_COMPLETIONS
    );
}

#[test]
fn numbers_names_and_ids_stand_for_operations_and_are_completed() {
    let cluster = Cluster::start(1, 2);
    let ids = [
        "abcd1111-0000-4000-8000-000000000000",
        "abcd2222-0000-4000-8000-000000000000",
    ];
    let install = |version: &str, extra_args: &[&str]| {
        let path = plugins::working(cluster.temp(), "probe", version);
        cluster
            .kctl(
                &[
                    &["plugin", "install", path.to_str().unwrap(), "--all-nodes"],
                    extra_args,
                ]
                .concat(),
            )
            .ok();
    };

    // The second operation stays paused.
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

    // The shell completes the names of nodes, plugins, groups and operations.
    for (line, names) in [
        ("kctl node hold kong-1 ko", vec!["kong-1", "kong-2"]),
        ("kctl plugin remove ", vec!["probe"]),
        ("kctl plugin remove probe --group ", vec!["default"]),
        ("kctl operation promote ", vec!["probe", "2"]),
        ("kctl operation logs ", vec!["probe", "2", "1"]),
    ] {
        until(line, || {
            (complete_in_bash(&cluster.dir.join("kctl.toml"), line) == names).then_some(())
        });
    }

    // People see the number of a change, and only JSON has the id.
    assert_eq!(cluster.operation("1")["id"], ids[0]);
    for line in [
        "status -v",
        "history 2",
        "audit -o wide",
        "plugin list -o wide",
        "plugin remove probe --all-nodes --yes",
        "operation list -o wide",
        "operation status 2",
        "operation logs 2",
        "operation pause 2",
        "operation resume 1",
    ] {
        let output = cluster.kctl(&Vec::from_iter(line.split(' ')));
        let text = output.stdout + &output.stderr;
        assert!(
            text.contains("probe") || text.contains("change 2"),
            "{line}: {text}"
        );
        assert!(!text.contains("abcd1111"), "{line}: {text}");
        assert!(!text.contains("abcd2222"), "{line}: {text}");
    }
    assert_error(
        &cluster.kctl(&["operation", "abort", ""]),
        exit_code::NOT_FOUND,
        "OPERATION_NOT_FOUND",
    );

    // A plugin's name stands for its newest operation.
    let operation = cluster.json(&["operation", "promote", "probe"]);
    assert_eq!(operation["id"], ids[1], "{operation}");
    assert_eq!(operation["phase"], "Succeeded", "{operation}");
    assert_eq!(cluster.operation("probe")["id"], ids[1]);
    assert_error(
        &cluster.kctl(&["operation", "pause", "probe"]),
        exit_code::CONFLICT,
        "OPERATION_ENDED",
    );

    // With `--no-headers`, every line begins with a name or a number.
    for (noun, first_column) in [
        ("node", vec!["kong-1", "kong-2"]),
        ("operation", vec!["2", "1"]),
    ] {
        let output = cluster.kctl(&[noun, "list", "--no-headers"]);
        assert_eq!(
            output
                .stdout
                .lines()
                .filter_map(|line| line.split(' ').next())
                .collect::<Vec<_>>(),
            first_column
        );
    }

    // `node get` shows the plugin list, and the file that it comes from.
    until("the node to show its value of plugins", || {
        let text = cluster.kctl(&["node", "get", "kong-1"]).stdout;
        let line = text.lines().find(|line| line.starts_with("  plugins = "))?;
        (line.contains("probe") && line.contains("kong.conf")).then_some(())
    });
}
