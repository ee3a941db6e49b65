//! The reader's shell, in an empty home directory.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kctl_tests::cluster::kctl_binary;
use kctl_tests::repository_path;
use kctl_tests::single_node::kong_binary;
use tempfile::TempDir;

/// The command that starts a cluster. For a real Kong, the shell adds options to it.
const START: &str = "kctl dev --detach";
const REAL_KONG_VARIABLES: [&str; 2] = ["KCTL_TEST_KONG", "KCTL_TEST_PG"];
/// The time limit for a whole page, in seconds. It ends a loop that waits for a response that never
/// comes.
const TIME_LIMIT: &str = "600";

/// Dropping it stops the clusters that it has started.
pub struct Shell(TempDir);

impl Shell {
    pub fn new() -> Self {
        let temp = TempDir::with_prefix("kctl-doc-").unwrap();
        // The workers of a real Kong run as another user.
        fs::set_permissions(temp.path(), Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(temp.path().join(".bin")).unwrap();
        symlink(kctl_binary(), temp.path().join(".bin/kctl")).unwrap();
        Self(temp)
    }

    fn home(&self) -> &Path {
        self.0.path()
    }

    /// The directories of clusters that `kctl dev down` has not deleted.
    pub fn list_clusters(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.home()).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.path())
            .filter(|dir| dir.join("plan.json").exists())
            .collect()
    }

    /// Runs a script until its first failing command, and returns what a terminal would show.
    pub fn run(&self, script: &str) -> String {
        let real_kong: Vec<_> = std::env::vars()
            .filter(|(key, _)| REAL_KONG_VARIABLES.contains(&key.as_str()))
            .collect();
        let start = if real_kong.len() == REAL_KONG_VARIABLES.len() {
            format!(r#"{START} --kong "$KCTL_TEST_KONG" --pg "$KCTL_TEST_PG""#)
        } else {
            START.to_owned()
        };
        let inherited_path = std::env::var("PATH").unwrap();
        let path = format!("{}/.bin:{inherited_path}", self.home().display());
        // A pipe would stay open for as long as a daemon that the script has started.
        let screen = tempfile::NamedTempFile::new().unwrap();

        let status = Command::new("timeout")
            .args([TIME_LIMIT, "bash", "-euo", "pipefail", "-c"])
            .arg(format!("exec 2>&1\n{}", script.replace(START, &start)))
            .env_clear()
            .envs(real_kong)
            .env("PATH", path)
            .env("HOME", self.home())
            .env("TMPDIR", self.home())
            .env("KONG", kong_binary())
            .env("REPOSITORY", repository_path(""))
            .current_dir(self.home())
            .stdin(Stdio::null())
            .stdout(File::options().append(true).open(&screen).unwrap())
            .status()
            .expect("timeout and bash are installed");

        let printed = fs::read_to_string(&screen).unwrap();
        format!("{printed}\nthe shell ended with {status} (124 is the time limit)")
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        for dir in self.list_clusters() {
            let _ = Command::new(kctl_binary())
                .args(["dev", "down", "--dir"])
                .arg(dir)
                .output();
        }
    }
}
