//! kctl's interface for scripts: exit codes, error codes, output streams and stable JSON.

mod brevity;
mod conf;
mod conveniences;
mod demo;
mod explain;
mod misspelt;
mod screens;
mod usage;

use std::process::Command;

use kctl_tests::cluster::{Cluster, KctlOutput, kctl_binary};
use kctl_tests::process::wait_for_exit;
use kctl_tests::{exit_code, plugins};
use serde_json::Value;

/// Runs kctl without a context and without a reachable server.
fn kctl_offline(args: &[&str]) -> KctlOutput {
    let mut command = Command::new(kctl_binary());
    for key in [
        "KCTL_SERVER",
        "KCTL_CONTEXT",
        "KCTL_INSECURE",
        "KCTL_CONFIG",
        "XDG_CONFIG_HOME",
    ] {
        command.env_remove(key);
    }

    command
        .args(args)
        .env("HOME", "/nonexistent")
        .output()
        .unwrap()
        .into()
}

/// Checks the exit code, that stderr contains `code`, and that stdout is empty.
fn assert_error(output: &KctlOutput, exit_status: i32, code: &str) {
    assert_eq!(output.code, exit_status, "{code}: {output:?}");
    assert!(output.stderr.contains(code), "{code}: {output:?}");
    assert_eq!(
        output.stdout, "",
        "an error must print nothing to stdout: {output:?}"
    );
}

#[track_caller]
fn assert_has_keys(object: &Value, keys: &[&str]) {
    for key in keys {
        assert!(object.get(key).is_some(), "{key} is not in {object:#}");
    }
}

#[test]
fn a_change_needs_a_target_and_consent() {
    let temp = tempfile::tempdir().unwrap();
    let path = plugins::working(temp.path(), "probe", "1.0.0");
    let path = path.to_str().unwrap();
    assert_error(
        &kctl_offline(&["plugin", "install", path]),
        exit_code::USAGE,
        "--all-nodes",
    );
    assert_error(
        &kctl_offline(&["plugin", "remove", "probe"]),
        exit_code::USAGE,
        "--all-nodes",
    );
    assert_error(
        &kctl_offline(&["plugin", "remove", "probe", "--all-nodes"]),
        exit_code::USAGE,
        "--yes",
    );
    assert_error(
        &kctl_offline(&["plugin", "install"]),
        exit_code::USAGE,
        "REF",
    );
    assert_error(
        &kctl_offline(&["no-such-verb"]),
        exit_code::USAGE,
        "no-such-verb",
    );
}

#[test]
fn an_unreachable_control_plane_exits_with_7() {
    let dead_server = ["--server", "http://127.0.0.1:1"];
    for verb in [
        &["status"][..],
        &["plugin", "list"],
        &["cluster", "status"],
        &["node", "list"],
    ] {
        assert_error(
            &kctl_offline(&[verb, &dead_server].concat()),
            exit_code::UNAVAILABLE,
            "UNREACHABLE",
        );
    }
}

#[test]
fn addresses_off_loopback_need_insecure_mode() {
    let output = kctl_offline(&["status", "--server", "http://192.0.2.1:7101"]);
    assert_error(&output, exit_code::ERROR, "--insecure");

    // The same holds for the address on which a member listens.
    let temp = tempfile::tempdir().unwrap();
    let data = temp.path().join("data");
    let config = temp.path().join("member.toml");
    let listen = r#"listen = { grpc = "0.0.0.0:0", http = "127.0.0.1:0", raft = "127.0.0.1:0" }"#;
    let member = r#"members.1 = { grpc = "http://127.0.0.1:1", http = "http://127.0.0.1:2", raft = "http://127.0.0.1:3" }"#;
    std::fs::write(
        &config,
        format!("id = 1\ndata_dir = {data:?}\n{listen}\n{member}\n"),
    )
    .unwrap();
    let output = kctl_offline(&["control-plane", "--config", config.to_str().unwrap()]);
    assert_error(&output, exit_code::ERROR, "insecure");
    assert!(
        !data.exists(),
        "a member that does not start must create nothing"
    );
}

/// A tar.gz of the given entries.
fn build_archive(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    let mut tar = tar::Builder::new(gz);
    for (path, bytes) in entries {
        let mut header = tar::Header::new_gnu();
        // Write the name directly, because the library's setter rejects `..` and absolute paths.
        header.as_gnu_mut().unwrap().name[..path.len()].copy_from_slice(path.as_bytes());
        header.set_size(bytes.len() as u64);
        header.set_mode(0o644);
        header.set_cksum();
        tar.append(&header, *bytes).unwrap();
    }
    tar.into_inner().unwrap().finish().unwrap()
}

#[test]
fn bad_names_and_archives_are_rejected_before_any_request() {
    let temp = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| {
        let path = temp.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path
    };
    let valid_files: [(&str, &[u8]); 2] = [
        (
            "kong/plugins/probe/handler.lua",
            b"return { PRIORITY = 1, VERSION = \"1.0.0\" }",
        ),
        (
            "kong/plugins/probe/schema.lua",
            b"return { name = \"probe\", fields = {} }",
        ),
    ];
    let valid_archive = build_archive(&valid_files);
    let truncated_archive = &valid_archive[..valid_archive.len() / 2];
    let zeros = vec![0_u8; 96 << 20];
    let write_with_extra_file = |name: &str, path: &str, content: &[u8]| {
        let entries = [valid_files[0], valid_files[1], (path, content)];
        write(name, &build_archive(&entries))
    };

    // Each source, and a part of its error code.
    let cases = [
        (
            write("text.tar.gz", b"not an archive at all"),
            "NOT_AN_ARCHIVE",
        ),
        (write("cut.tar.gz", truncated_archive), "ARCHIVE_"),
        (
            write_with_extra_file("escape.tar.gz", "../../x.lua", b"x"),
            "PATH_ESCAPE",
        ),
        (
            write_with_extra_file("absolute.tar.gz", "/etc/x.lua", b"x"),
            "PATH_",
        ),
        (
            write_with_extra_file("bomb.tar.gz", "kong/plugins/probe/z", &zeros),
            "ARCHIVE_TOO_LARGE",
        ),
        (
            write("nothing.tar.gz", &build_archive(&[("README.md", b"x")])),
            "NO_PLUGIN",
        ),
        (
            write_with_extra_file("native.tar.gz", "kong/plugins/probe/x.so", b"x"),
            "NATIVE_NOT_ALLOWED",
        ),
        (
            plugins::working(temp.path(), "rate-limiting", "1.0.0"),
            "PLUGIN_BUNDLED",
        ),
        (
            plugins::working(temp.path(), "bundled", "1.0.0"),
            "NAME_RESERVED",
        ),
        (temp.path().join("absent"), "SOURCE_UNREADABLE"),
    ];
    for (path, code) in cases {
        // No server listens at this address: exit code 7 would mean that kctl tried to connect.
        let output = kctl_offline(&[
            "plugin",
            "install",
            path.to_str().unwrap(),
            "--all-nodes",
            "--server",
            "http://127.0.0.1:1",
        ]);
        assert_error(&output, exit_code::ERROR, code);
    }

    // A valid archive under an invalid name. The last name begins with a Cyrillic letter.
    let path = write("good.tar.gz", &valid_archive);
    for name in [
        "../etc",
        "a b",
        "a;rm -rf /",
        "a,b",
        "",
        "-rf",
        "\u{440}robe",
    ] {
        let name = format!("--name={name}");
        let output = kctl_offline(&[
            "plugin",
            "install",
            path.to_str().unwrap(),
            &name,
            "--all-nodes",
        ]);
        assert!(
            [exit_code::ERROR, exit_code::USAGE].contains(&output.code),
            "{name}: {output:?}"
        );
        assert!(output.stderr.contains("NAME_"), "{name}: {output:?}");
    }
}

#[test]
fn completions_and_versions_need_no_control_plane() {
    for shell in ["bash", "zsh", "fish"] {
        let output = kctl_offline(&["completion", shell]);
        assert_eq!(output.code, 0);
        assert!(output.stdout.contains("kctl"), "{output:?}");
        assert!(output.stdout.contains("KCTL_COMPLETE="), "{output:?}");
        assert!(output.stdout.contains(shell), "{output:?}");
    }
    kctl_offline(&["--version"]).ok();
}

#[test]
fn json_output_and_exit_codes_are_stable() {
    let cluster = Cluster::start(1, 1);
    assert_dry_run_starts_nothing(&cluster);
    let operation_id = install_twice_with_one_request_id(&cluster);
    assert_json_has_stable_keys(&cluster, &operation_id);
    assert_lists_print_in_every_format(&cluster);
    assert_failures_have_their_exit_codes(&cluster);
}

fn assert_dry_run_starts_nothing(cluster: &Cluster) {
    let path = plugins::working(cluster.temp(), "probe", "1.0.0");
    let path = path.to_str().unwrap();

    cluster
        .kctl(&[
            "plugin",
            "install",
            path,
            "--all-nodes",
            "--dry-run",
            "-o",
            "json",
        ])
        .ok();
    assert_eq!(
        cluster
            .json(&["operation", "list"])
            .as_array()
            .unwrap()
            .len(),
        0,
        "a dry run must start nothing"
    );
    assert_eq!(cluster.loaded_versions("probe"), [None]);
}

/// Returns the id of the one operation that this starts.
fn install_twice_with_one_request_id(cluster: &Cluster) -> String {
    let path = plugins::working(cluster.temp(), "probe", "1.0.0");
    let path = path.to_str().unwrap();
    let id = uuid::Uuid::new_v4().to_string();
    let install = [
        "plugin",
        "install",
        path,
        "--all-nodes",
        "--request-id",
        &id,
        "-o",
        "json",
    ];
    let first: Value = serde_json::from_str(&cluster.kctl(&install).stdout).unwrap();
    let second: Value = serde_json::from_str(&cluster.kctl(&install).stdout).unwrap();
    assert_eq!(
        first["id"], second["id"],
        "a repeated request must return the same operation"
    );
    assert_eq!(
        cluster
            .json(&["operation", "list"])
            .as_array()
            .unwrap()
            .len(),
        1
    );

    // The same id with another release is a conflict.
    let other = plugins::working(cluster.temp(), "probe", "2.0.0");
    let output = cluster.install_with(&other, &["--request-id", &id]);
    assert_error(&output, exit_code::CONFLICT, "REQUEST_ID_REUSED");

    first["id"].as_str().unwrap().to_owned()
}

fn assert_json_has_stable_keys(cluster: &Cluster, operation_id: &str) {
    let operation = cluster.operation(operation_id);
    assert_has_keys(
        &operation,
        &[
            "id",
            "kind",
            "plugins",
            "group",
            "phase",
            "created_at",
            "finished_at",
            "error",
            "waiting_on",
            "steps",
        ],
    );
    assert_has_keys(
        &operation["steps"][0],
        &[
            "name",
            "wave",
            "phase",
            "started_at",
            "finished_at",
            "nodes",
        ],
    );
    assert!(operation["error"].is_null());
    assert!(operation["created_at"].as_str().unwrap().contains('T'));

    let status = cluster.json(&["status"]);
    assert_has_keys(&status, &["cluster", "nodes", "plugins", "operations"]);
    assert_has_keys(&status["cluster"], &["leader", "term", "members"]);
    assert_has_keys(
        &status["cluster"]["members"][0],
        &["id", "address", "role", "state", "applied_index"],
    );
    assert!(status["cluster"]["leader"].is_number());
    assert!(status["cluster"]["term"].is_number());
    assert_has_keys(
        &status["nodes"][0],
        &["id", "group", "state", "kong_version", "plugins"],
    );
    assert_has_keys(
        &status["nodes"][0]["plugins"][0],
        &["name", "version", "digest", "stage", "state"],
    );
    assert_has_keys(
        &status["plugins"][0],
        &[
            "name",
            "version",
            "digest",
            "group",
            "stage",
            "nodes_enabled",
            "nodes_total",
        ],
    );
    assert_eq!(status["cluster"], cluster.json(&["cluster", "status"]));
}

fn assert_lists_print_in_every_format(cluster: &Cluster) {
    for format in ["table", "wide", "yaml", "jsonl", "name"] {
        for args in [
            &["plugin", "list"][..],
            &["node", "list"],
            &["operation", "list"],
        ] {
            let output = cluster.kctl(&[args, &["-o", format]].concat());
            assert_eq!(output.code, 0, "{output:?}");
            assert!(!output.stdout.is_empty(), "{output:?}");
            assert!(!output.stdout.contains('\u{1b}'), "{output:?}");
        }
    }
}

fn assert_failures_have_their_exit_codes(cluster: &Cluster) {
    let unknown_id = uuid::Uuid::new_v4().to_string();
    for args in [
        &["plugin", "get", "absent"][..],
        &["node", "get", "absent"],
        &["operation", "status", &unknown_id],
        &["plugin", "remove", "absent", "--all-nodes", "--yes"],
    ] {
        let output = cluster.kctl(args);
        assert_eq!(output.code, exit_code::NOT_FOUND, "{args:?}: {output:?}");
        assert!(!output.stderr.is_empty());
    }

    let older_release = plugins::working(cluster.temp(), "probe", "0.9.0");
    assert_error(
        &cluster.install(&older_release),
        exit_code::CONFLICT,
        "DOWNGRADE",
    );

    // A timeout ends the command, but not the operation.
    let late = cluster.kctl(&[
        "plugin",
        "remove",
        "probe",
        "--all-nodes",
        "--yes",
        "--timeout",
        "1ms",
    ]);
    assert_eq!(late.code, exit_code::IN_PROGRESS, "{late:?}");

    let id = cluster.newest_operation()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(cluster.wait_until_ended(&id)["phase"], "Succeeded");
    cluster.kctl(&["operation", "status", &id, "-w"]).ok();
}

#[test]
fn dev_down_stops_all_processes() {
    let cluster = Cluster::start(1, 1);
    let dev = cluster.dev_json();
    cluster
        .kctl(&["dev", "down", "--dir", cluster.dir.to_str().unwrap()])
        .ok();
    for pid in [
        &dev["members"][0]["pid"],
        &dev["nodes"][0]["kong_pid"],
        &dev["nodes"][0]["agent_pid"],
    ] {
        wait_for_exit(pid);
    }
}

#[test]
fn a_development_cluster_names_the_process_that_does_not_start() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let line = format!("dev --detach --members 1 --nodes 1 --port {port}");
    kctl_offline(&Vec::from_iter(line.split(' '))).fails_with("member-1 has exited");
}

#[test]
fn a_huge_file_or_an_endless_stream_is_rejected_for_its_size() {
    let temp = tempfile::tempdir().unwrap();
    let source = plugins::working(temp.path(), "probe", "1.0.0");
    let source = source.to_str().unwrap();
    // No machine could hold this sparse file in memory.
    let huge = temp.path().join("huge.yaml");
    std::fs::File::create(&huge)
        .unwrap()
        .set_len(1 << 40)
        .unwrap();
    let huge = huge.to_str().unwrap();
    let body = format!("--probe-body=@{huge}");

    for (args, code) in [
        (
            &["plugin", "try", source, "-f", huge][..],
            "CONFIG_FILE_INVALID",
        ),
        (
            &["plugin", "try", source, "-f", "/dev/zero"],
            "CONFIG_FILE_INVALID",
        ),
        (
            &["plugin", "try", source, "--probe=/", &body],
            "SOURCE_UNREADABLE",
        ),
        (
            &["plugin", "try", source, "--against", huge],
            "BEHAVIOUR_FILE_INVALID",
        ),
        (
            &["plugin", "sign", source, "--key", "/dev/zero"],
            "SIGNING_FAILED",
        ),
    ] {
        let output = kctl_offline(args);
        assert!(output.stderr.contains(code), "{output:?}");
        output.fails_with("is larger than");
    }
    // An archive has no limit, and is parsed while it is read.
    kctl_offline(&["audit", "verify", "--file", huge]).fails_with("AUDIT_UNREADABLE");
}
