//! Checks the layers of our own crates, as Cargo lists them.

use std::process::Command;

use serde_json::Value;

/// Each crate of the product with the others that it may depend on, as in ARCHITECTURE.md.
const LAYERS: [(&str, &[&str]); 14] = [
    ("shared", &[]),
    ("kong-config", &["shared"]),
    ("package", &["shared"]),
    ("rocks", &["shared", "package"]),
    ("net", &["shared"]),
    ("source", &["shared", "package", "rocks", "net"]),
    ("core", &["shared"]),
    (
        "control-plane",
        &["shared", "kong-config", "package", "net", "core"],
    ),
    ("conf-editor", &["shared"]),
    ("log-format", &["shared"]),
    ("rehearsal", &["shared", "kong-config"]),
    (
        "node-agent",
        &[
            "shared",
            "kong-config",
            "package",
            "net",
            "conf-editor",
            "log-format",
            "rehearsal",
        ],
    ),
    (
        "doctor",
        &["shared", "package", "conf-editor", "node-agent"],
    ),
    ("sandbox", &["shared", "net"]),
];

fn read_workspace_packages() -> Vec<Value> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args([
        "metadata",
        "--format-version",
        "1",
        "--locked",
        "--offline",
        "--no-deps",
    ]);
    let output = command
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    metadata["packages"].as_array().unwrap().clone()
}

/// The dependencies of the crate `kctl-NAME`, without those for tests and build scripts.
fn dependencies<'a>(packages: &'a [Value], name: &str) -> Vec<&'a str> {
    let package = packages
        .iter()
        .find(|package| package["name"] == format!("kctl-{name}"))
        .unwrap();
    package["dependencies"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|dependency| dependency["kind"].is_null())
        .filter_map(|dependency| dependency["name"].as_str())
        .collect()
}

#[test]
fn crates_depend_only_on_their_lower_layers() {
    let packages = read_workspace_packages();
    for (name, allowed) in LAYERS {
        for dependency in dependencies(&packages, name) {
            if let Some(layer) = dependency.strip_prefix("kctl-") {
                assert!(
                    allowed.contains(&layer),
                    "kctl-{name} depends on {dependency}"
                );
            }
        }
    }
}

#[test]
fn the_state_machine_depends_on_no_heavy_library() {
    let packages = read_workspace_packages();
    for name in ["shared", "core"] {
        for library in ["rustls", "reqwest", "clap", "zip", "tar"] {
            assert!(
                !dependencies(&packages, name).contains(&library),
                "kctl-{name} depends on {library}"
            );
        }
    }
}

#[test]
fn the_source_crate_depends_on_no_terminal_library() {
    let packages = read_workspace_packages();
    for library in ["clap", "indicatif"] {
        assert!(
            !dependencies(&packages, "source").contains(&library),
            "kctl-source depends on {library}"
        );
    }
}
