//! Checks the layers of our own crates, as Cargo lists them.

use std::process::Command;

use serde_json::Value;

/// Each crate of the product with the others that it may depend on, as in ARCHITECTURE.md.
const LAYERS: [(&str, &[&str]); 12] = [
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
    (
        "node-agent",
        &["shared", "kong-config", "package", "net", "conf-editor"],
    ),
    (
        "doctor",
        &["shared", "package", "conf-editor", "node-agent"],
    ),
    ("sandbox", &["shared", "net"]),
];

fn packages() -> Vec<Value> {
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

#[test]
fn crates_depend_only_on_their_lower_layers() {
    let packages = packages();
    let dependencies = |name: &str| -> Vec<&str> {
        let package = packages
            .iter()
            .find(|package| package["name"] == format!("kctl-{name}"))
            .unwrap();
        let all = package["dependencies"].as_array().unwrap().iter();
        all.filter(|dependency| dependency["kind"].is_null())
            .filter_map(|d| d["name"].as_str())
            .collect()
    };

    for (name, allowed) in LAYERS {
        for own in dependencies(name)
            .into_iter()
            .filter_map(|other| other.strip_prefix("kctl-"))
        {
            assert!(allowed.contains(&own), "kctl-{name} depends on kctl-{own}");
        }
    }
    for heavy in ["rustls", "reqwest", "clap", "zip", "tar"] {
        let is_used = ["shared", "core"]
            .into_iter()
            .any(|name| dependencies(name).contains(&heavy));
        assert!(!is_used, "the state machine depends on {heavy}");
    }
    for terminal in ["clap", "indicatif"] {
        assert!(
            !dependencies("source").contains(&terminal),
            "kctl-source depends on {terminal}"
        );
    }
}
