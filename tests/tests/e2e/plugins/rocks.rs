//! Plugins by name: rocks servers, dependencies, locks and bundles.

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

/// A user's home and working directory, without a cluster. Its configuration names the server in the directory `server`.
/// Its proxy serves the directory `public` for all other hosts, so `http://luarocks.org` is that directory.
struct Home(TempDir, WebServer);

impl Home {
    fn with(rocks: &[TestRock]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let proxy = WebServer::start(&directory.path().join("public"), None);
        let home = Self(directory, proxy);
        home.configure("servers = ['server']");
        rocks
            .iter()
            .for_each(|rock| drop(rock.publish(&home.path("server"))));
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn configure(&self, rocks: &str) {
        std::fs::write(self.path("config.toml"), format!("[rocks]\n{rocks}\n")).unwrap();
    }

    /// Runs a command line in the home directory.
    fn run(&self, program: impl AsRef<Path>, line: &str) -> KctlOutput {
        let mut command = Command::new(program.as_ref());
        command
            .args(line.split_whitespace())
            .current_dir(self.0.path())
            .env_clear();
        command
            .env("HOME", self.0.path())
            .env("KCTL_CONFIG", self.path("config.toml"));
        command
            .env("all_proxy", &self.1.url)
            .env("no_proxy", "127.0.0.1");
        command
            .env("PATH", std::env::var_os("PATH").unwrap())
            .output()
            .unwrap()
            .into()
    }

    fn plugin(&self, line: &str) -> KctlOutput {
        self.run(kctl_binary(), &format!("plugin {line}"))
    }

    /// Packs a plugin. Returns its version, and the version that each test library in the release states.
    #[track_caller]
    fn packed(&self, line: &str) -> String {
        let json = self
            .plugin(&format!("pack {line} --file packed.rock -o json"))
            .ok();
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();

        let rock = RockContents::read(&self.path("packed.rock"), &NoEvaluator).unwrap();
        let libraries = rock
            .modules
            .iter()
            .filter(|(path, _)| !path.starts_with("kong/"))
            .map(|(path, text)| {
                format!(
                    ", {} {}",
                    path.trim_end_matches(".lua"),
                    String::from_utf8_lossy(text).split('"').nth(1).unwrap()
                )
            });
        format!(
            "{}{}",
            json["version"].as_str().unwrap(),
            libraries.collect::<String>()
        )
    }

    fn has(&self, program: &str) -> bool {
        let is_there = Command::new(program).arg("--version").output().is_ok();
        if !is_there {
            kctl_tests::skip(format!("there is no {program}"));
        }
        is_there
    }
}

/// The plugin `guard`, which needs `middle`, which needs `bottom`.
fn chain() -> Vec<TestRock> {
    vec![
        TestRock::plugin(
            "guard",
            "1.0.0-1",
            &["lua >= 5.1", "middle ~> 2"],
            Some("middle"),
        ),
        TestRock::library("middle", "2.1-1", &["bottom"]),
        TestRock::library("bottom", "0.3-1", &[]),
    ]
}

const CHAIN: &str = "1.0.0, bottom 0.3-1, middle 2.1-1";

/// Checks that a command failed, and that its error has all of these words.
#[track_caller]
fn refused(ran: &KctlOutput, words: &[&str]) {
    assert!(ran.code != 0, "{words:?}: {ran:?}");
    assert!(
        words.iter().all(|word| ran.err.contains(word)),
        "{words:?}: {ran:?}"
    );
}
