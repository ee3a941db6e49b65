//! Checks the shape of the workspace: what each crate uses, and how large it is.
//!
//! A crate's doc has a paragraph that begins with "May use:". It names the crates of this workspace
//! that the crate may depend on.

mod types;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

/// An edit compiles its whole crate again, so a larger one makes every edit slow.
const MAX_LINES: usize = 25_000;
const FEATURES_CRATE: &str = "kctl-features";

#[derive(Deserialize)]
struct Workspace {
    packages: Vec<Crate>,
    workspace_root: PathBuf,
}

#[derive(Deserialize)]
struct Crate {
    name: String,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `dev` or `build`; `None` for a dependency of the crate's own code.
    kind: Option<String>,
}

impl Workspace {
    fn read() -> Self {
        serde_json::from_str(&run_cargo(&["metadata", "--format-version=1", "--no-deps"])).unwrap()
    }

    fn find(&self, name: &str) -> &Crate {
        self.packages
            .iter()
            .find(|found| found.name == name)
            .unwrap()
    }
}

impl Crate {
    fn source_dir(&self) -> PathBuf {
        self.manifest_path.with_file_name("src")
    }

    /// Its dependencies, without those of tests and build scripts.
    fn used_crates(&self) -> BTreeSet<&str> {
        self.dependencies
            .iter()
            .filter(|dependency| dependency.kind.is_none())
            .map(|dependency| dependency.name.as_str())
            .collect()
    }

    /// The paragraph "May use:" of its doc.
    fn read_allowed_crates(&self) -> String {
        let source = fs::read_to_string(self.source_dir().join("lib.rs"))
            .or_else(|_| fs::read_to_string(self.source_dir().join("main.rs")))
            .unwrap();
        source
            .lines()
            .skip_while(|line| !line.starts_with("//! May use:"))
            .take_while(|line| line.starts_with("//! "))
            .collect()
    }
}

fn run_cargo(arguments: &[&str]) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(arguments)
        .args(["--locked", "--offline"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Reads the Rust in a file or directory, without the modules named `tests`.
fn read_sources(path: &Path) -> Vec<(PathBuf, String)> {
    if path.file_stem().is_some_and(|stem| stem == "tests") {
        return Vec::new();
    }
    if path.is_dir() {
        let entries = fs::read_dir(path).unwrap();
        return entries
            .flat_map(|entry| read_sources(&entry.unwrap().path()))
            .collect();
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return Vec::new();
    }
    let mut source = fs::read_to_string(path).unwrap();
    if let Some(newline) = source.find("\nmod tests {\n") {
        source.truncate(newline + 1);
    }
    vec![(path.to_owned(), source)]
}

/// The libraries that the tests of the selected crates need, each with its features.
fn list_libraries(selection: &str) -> BTreeSet<String> {
    run_cargo(&["tree", selection, "--prefix=none", "--format={p} {f}"])
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with("kctl"))
        // Cargo marks a library that it has listed before.
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
fn crates_use_only_what_their_docs_allow() {
    for user in Workspace::read().packages {
        let name = &user.name;
        let allowed = user.read_allowed_crates();
        assert!(!allowed.is_empty(), "the doc of {name} lacks \"May use:\"");
        for used in user.used_crates() {
            if used.starts_with("kctl") {
                assert!(
                    allowed.contains(&format!("`{used}`")),
                    "{name} depends on {used}, which its doc does not allow"
                );
            }
        }
    }
}

#[test]
fn the_architecture_lists_every_crate() {
    let workspace = Workspace::read();
    let page = fs::read_to_string(workspace.workspace_root.join("ARCHITECTURE.md")).unwrap();
    for Crate { name, .. } in workspace.packages {
        assert!(
            page.contains(&format!("\n| `{name}` |")),
            "{name} has no row"
        );
    }
}

#[test]
fn no_crate_exceeds_the_limit_on_lines() {
    for measured in Workspace::read().packages {
        let sources = read_sources(&measured.source_dir());
        let lines: usize = sources
            .iter()
            .map(|(_, source)| source.lines().count())
            .sum();
        assert!(
            lines <= MAX_LINES,
            "{} has {lines} lines; split it",
            measured.name
        );
    }
}

#[test]
fn the_tests_of_one_crate_need_the_same_libraries_as_all_tests() {
    for tested in Workspace::read().packages {
        if tested.name != FEATURES_CRATE {
            let has_features = tested
                .dependencies
                .iter()
                .any(|dependency| dependency.name == FEATURES_CRATE);
            assert!(
                has_features,
                "{} lacks the dev-dependency {FEATURES_CRATE}",
                tested.name
            );
        }
    }

    let needed = list_libraries("--workspace");
    let unified = list_libraries(&format!("--package={FEATURES_CRATE}"));
    let missing: Vec<_> = needed.difference(&unified).collect();
    assert!(
        missing.is_empty(),
        "tests/features/Cargo.toml lacks these libraries or features: {missing:#?}"
    );
}

#[test]
fn the_state_machine_depends_on_no_heavy_library() {
    let workspace = Workspace::read();
    for name in [
        "kctl-protocol",
        "kctl-state",
        "kctl-rollout",
        "kctl-reconcile",
    ] {
        let used = workspace.find(name).used_crates();
        for library in ["rustls", "reqwest", "clap", "zip", "tar"] {
            assert!(!used.contains(library), "{name} depends on {library}");
        }
    }
}

#[test]
fn the_source_crate_depends_on_no_terminal_library() {
    let workspace = Workspace::read();
    let used = workspace.find("kctl-source").used_crates();
    for library in ["clap", "console"] {
        assert!(!used.contains(library), "kctl-source depends on {library}");
    }
}
