//! Plugins that are installed by name from LuaRocks servers, with their dependencies.
//!
//! Most tests need no cluster: they publish rocks to a directory in a [`Home`], run
//! `kctl plugin pack`, and check which versions ended up in the release.

mod cluster;
mod dependencies;
mod failures;
mod locks;
mod namespaces;
mod origins;
mod servers;
mod solver;
mod versions;

use std::path::{Path, PathBuf};
use std::process::Command;

use kctl_package::{NoEvaluator, RockContents};
use kctl_tests::cluster::{KctlOutput, kctl_binary};
use kctl_tests::rocks::{TestRock, WebServer};
use tempfile::TempDir;

/// A user's home and working directory, without a cluster. Its configuration names the server in
/// the directory `server`. Its proxy serves the directory `public` for all other hosts, so
/// `http://luarocks.org` is that directory.
struct Home {
    directory: TempDir,
    proxy: WebServer,
    trusts_network: bool,
}

impl Home {
    fn with_rocks(rocks: &[TestRock]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let proxy = WebServer::start(&directory.path().join("public"), None);
        let home = Self {
            directory,
            proxy,
            trusts_network: true,
        };
        home.configure("servers = ['server']");
        for rock in rocks {
            rock.publish(&home.path("server"));
        }
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Replaces the `[rocks]` section of kctl's configuration.
    fn configure(&self, rocks: &str) {
        std::fs::write(self.path("config.toml"), format!("[rocks]\n{rocks}\n")).unwrap();
    }

    /// Runs a command line in the home directory.
    fn run(&self, program: impl AsRef<Path>, line: &str) -> KctlOutput {
        let mut command = Command::new(program.as_ref());
        command
            .args(line.split_whitespace())
            .current_dir(self.directory.path())
            .env_clear();
        command
            .env("HOME", self.directory.path())
            .env("KCTL_CONFIG", self.path("config.toml"));
        command
            .env("KCTL_INSECURE", self.trusts_network.to_string())
            .env("all_proxy", &self.proxy.url)
            .env("no_proxy", "127.0.0.1");
        command
            .env("PATH", std::env::var_os("PATH").unwrap())
            .output()
            .unwrap()
            .into()
    }

    /// Runs `kctl plugin` with these arguments.
    fn kctl_plugin(&self, line: &str) -> KctlOutput {
        self.run(kctl_binary(), &format!("plugin {line}"))
    }

    /// Packs a plugin. Returns its version and those of its libraries, as in [`GUARD_VERSIONS`].
    #[track_caller]
    fn packed_versions(&self, line: &str) -> String {
        let json = self
            .kctl_plugin(&format!("pack {line} --file packed.rock -o json"))
            .ok();
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();

        let rock = RockContents::read(&self.path("packed.rock"), &NoEvaluator).unwrap();
        let mut versions = json["version"].as_str().unwrap().to_owned();
        for (path, text) in &rock.modules {
            if !path.starts_with("kong/") {
                // The first string in a test library is its version.
                let source = String::from_utf8_lossy(text);
                let version = source.split('"').nth(1).unwrap();
                versions += &format!(", {} {version}", path.trim_end_matches(".lua"));
            }
        }
        versions
    }

    /// Whether the program is installed. If not, the test is marked as skipped.
    fn has_program(&self, program: &str) -> bool {
        let is_there = Command::new(program).arg("--version").output().is_ok();
        if !is_there {
            kctl_tests::skip(format!("there is no {program}"));
        }
        is_there
    }
}

/// The plugin `guard`, which needs `middle`, which needs `bottom`.
fn guard_with_libraries() -> Vec<TestRock> {
    vec![guard_plugin(), middle_library(), bottom_library()]
}

fn guard_plugin() -> TestRock {
    TestRock::plugin(
        "guard",
        "1.0.0-1",
        &["lua >= 5.1", "middle ~> 2"],
        Some("middle"),
    )
}

fn middle_library() -> TestRock {
    TestRock::library("middle", "2.1-1", &["bottom"])
}

fn bottom_library() -> TestRock {
    TestRock::library("bottom", "0.3-1", &[])
}

/// What [`Home::packed_versions`] returns for [`guard_with_libraries`].
const GUARD_VERSIONS: &str = "1.0.0, bottom 0.3-1, middle 2.1-1";

/// Checks that a command failed, and that its error has all of these words.
#[track_caller]
fn assert_fails_with(output: &KctlOutput, expected_parts: &[&str]) {
    assert_ne!(output.code, 0, "{expected_parts:?}: {output:?}");
    for part in expected_parts {
        assert!(output.stderr.contains(part), "{part}: {output:?}");
    }
}
