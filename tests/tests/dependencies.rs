//! Checks the licences and sources of all dependencies, as Cargo lists them, and the layers of our own crates.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::process::Command;

use serde_json::Value;
use spdx::{Expression, Licensee, ParseMode};

/// Licences that allow anyone to distribute an executable with this code.
const LICENCES: [&str; 14] = [
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "CC0-1.0",
    "CDLA-Permissive-2.0",
    "ISC",
    "MIT",
    "MIT-0",
    // The solver. Its files stay unchanged, and the README says where their sources are.
    "MPL-2.0",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
];
const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";
/// Crates that need a system library to build or to run.
const BANNED: [&str; 2] = ["openssl-sys", "native-tls"];
/// Platforms that executables are built for.
const TARGETS: [&str; 2] = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"];
/// Each crate of the product with the others that it may depend on, as in ARCHITECTURE.md.
const LAYERS: [(&str, &[&str]); 9] = [
    ("shared", &[]),
    ("kong-config", &["shared"]),
    ("package", &["shared"]),
    ("rocks", &["shared", "package"]),
    ("net", &["shared"]),
    ("core", &["shared"]),
    ("control-plane", &["shared", "kong-config", "package", "net", "core"]),
    ("node-agent", &["shared", "kong-config", "package", "net"]),
    ("sandbox", &["shared", "net"]),
];

fn packages() -> Vec<Value> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    command.args(["metadata", "--format-version", "1", "--locked", "--offline"]);
    command.args(TARGETS.iter().flat_map(|target| ["--filter-platform", target]));
    let output = command.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    metadata["packages"].as_array().unwrap().clone()
}

fn is_allowed(licence: &str) -> bool {
    let allowed = LICENCES.map(|name| Licensee::parse(name).unwrap());
    let expression = Expression::parse_mode(licence, ParseMode::LAX);
    expression.is_ok_and(|e| e.evaluate(|wanted| allowed.iter().any(|licence| licence.satisfies(wanted))))
}

/// The problem with a package, if there is one.
fn objection(package: &Value) -> Option<String> {
    let text = |key: &str| package[key].as_str().unwrap_or_default();
    let (name, source) = (text("name"), text("source"));
    if BANNED.contains(&name) {
        return Some(format!("{name} needs a system library"));
    }
    if !matches!(source, "" | CRATES_IO) {
        return Some(format!("{name} does not come from crates.io but from {source}"));
    }
    let wildcard = |dependency: &&Value| dependency["req"] == "*" && dependency["source"].is_string();
    let own = source.is_empty();
    if let Some(dependency) =
        package["dependencies"].as_array().into_iter().flatten().find(wildcard).filter(|_| own)
    {
        return Some(format!("{name} takes any version of {}", dependency["name"]));
    }
    (!is_allowed(text("license"))).then(|| format!("{name} has the licence {:?}", text("license")))
}

#[test]
fn every_dependency_may_be_shipped() {
    let packages = packages();
    let objections: Vec<String> = packages.iter().filter_map(objection).collect();
    assert!(packages.len() > 100, "Cargo lists only {} packages", packages.len());
    assert!(objections.is_empty(), "{objections:#?}");
}

#[test]
fn crates_depend_only_on_their_lower_layers() {
    let packages = packages();
    let dependencies = |name: &str| -> Vec<&str> {
        let package = packages.iter().find(|package| package["name"] == format!("kctl-{name}")).unwrap();
        let all = package["dependencies"].as_array().unwrap().iter();
        all.filter(|dependency| dependency["kind"].is_null()).filter_map(|d| d["name"].as_str()).collect()
    };

    for (name, allowed) in LAYERS {
        for own in dependencies(name).into_iter().filter_map(|other| other.strip_prefix("kctl-")) {
            assert!(allowed.contains(&own), "kctl-{name} depends on kctl-{own}");
        }
    }
    for heavy in ["rustls", "reqwest", "clap", "zip", "tar"] {
        let is_used = ["shared", "core"].into_iter().any(|name| dependencies(name).contains(&heavy));
        assert!(!is_used, "the state machine depends on {heavy}");
    }
}

#[test]
fn objectionable_packages_are_named() {
    let package = |name: &str, source: &str, licence: &str| serde_json::json!({"name": name, "source": source, "license": licence, "dependencies": []});
    for (expected, package) in [
        (None, package("a", CRATES_IO, "MIT/Apache-2.0")),
        (None, package("a", CRATES_IO, "GPL-3.0-only OR (MIT AND Zlib)")),
        (Some("GPL-3.0-only"), package("a", CRATES_IO, "GPL-3.0-only")),
        (Some("MIT AND GPL-3.0-only"), package("a", CRATES_IO, "MIT AND GPL-3.0-only")),
        (Some("licence \"\""), package("a", CRATES_IO, "")),
        (Some("system library"), package("openssl-sys", CRATES_IO, "MIT")),
        (Some("git+https"), package("a", "git+https://example.com/a", "MIT")),
    ] {
        match (expected, objection(&package)) {
            (None, None) => {}
            (Some(part), Some(found)) => assert!(found.contains(part), "{found}"),
            (expected, found) => panic!("{package}: {expected:?}, but {found:?}"),
        }
    }
}
