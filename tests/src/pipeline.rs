//! A pipeline whose every `kctl apply` upgrades, configures and removes.
//!
//! Commit N has the plugin `gate` at N.0.0, a value for it, and a value for Kong's `correlation-id`.
//! It also replaces the former commit's plugin `extra-…` with `extra-N`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::cluster::{Cluster, KctlOutput};
use crate::process::signal;
use crate::wait::record_observation;
use crate::{plugins, until};

/// Every configured value begins with this.
pub const VALUE: &str = "x-value-of-commit";

#[derive(Debug)]
pub struct Pipeline<'a>(pub &'a Cluster);

impl Pipeline<'_> {
    fn file(&self) -> PathBuf {
        self.0.temp().join("kong.json")
    }

    pub fn commit(&self, number: usize) {
        let root = self.0.temp();
        let extra = format!("extra-{number}");
        let file = json!({
            "_format_version": "3.0",
            "_kctl": {"plugins": [
                {"name": "gate", "source": plugins::working(root, "gate", &format!("{number}.0.0"))},
                {"name": extra, "source": plugins::working(root, &extra, "1.0.0")},
            ]},
            "plugins": [
                {"name": "gate", "config": {"header": format!("{VALUE}-{number}")}},
                {"name": "correlation-id", "config": {"header_name": format!("{VALUE}-id-{number}")}},
            ],
        });
        fs::write(self.file(), file.to_string()).unwrap();
    }

    fn command(&self, flags: &[&str]) -> Command {
        let mut command = self.0.command(&["apply", "--prune-plugins", "--yes", "-f"]);
        command.arg(self.file()).args(flags).stdin(Stdio::null());
        command
    }

    pub fn apply(&self, flags: &[&str]) -> KctlOutput {
        self.command(flags).output().unwrap().into()
    }

    /// Starts `apply -o json` in the background.
    pub fn spawn(&self, flags: &[&str]) -> Job {
        let dir = tempfile::tempdir().unwrap();
        let mut command = self.command(flags);
        command.args(["-o", "json"]);
        command.stdout(File::create(dir.path().join("stdout")).unwrap());
        command.stderr(File::create(dir.path().join("stderr")).unwrap());
        Job {
            child: command.spawn().unwrap(),
            dir,
        }
    }

    /// Waits until change `id` exists and meets the condition.
    pub fn wait_for_change(&self, id: usize, is_ready: impl Fn(&Value) -> bool) -> Value {
        until(&format!("change {id}"), || {
            self.0
                .try_json(&["history", &id.to_string()])
                .filter(&is_ready)
        })
    }

    /// The values of a plugin's only configuration.
    pub fn config_in_kong(&self, plugin: &str) -> Value {
        let entities = until("the Admin API", || {
            self.0.entities(&self.0.nodes()[0], plugin)
        });
        entities[0]["config"].clone()
    }

    /// Checks that every node has the whole commit, and nothing of its neighbours.
    #[track_caller]
    pub fn assert_deployed(&self, number: usize) {
        for node in self.0.nodes() {
            assert_eq!(
                self.0.loaded_version(&node, "gate"),
                Some(format!("{number}.0.0"))
            );
            for other in [number - 1, number, number + 1] {
                let version = self.0.loaded_version(&node, &format!("extra-{other}"));
                assert_eq!(version.is_some(), other == number, "extra-{other}");
            }
        }
        assert_eq!(
            self.config_in_kong("gate")["header"],
            format!("{VALUE}-{number}")
        );
    }
}

/// A running `apply`. Dropping it is `kill -9`.
#[derive(Debug)]
pub struct Job {
    child: Child,
    dir: tempfile::TempDir,
}

impl Job {
    fn read(&self, stream: &str) -> Vec<u8> {
        fs::read(self.dir.path().join(stream)).unwrap()
    }

    pub fn wait_for_note(&self, words: &str) {
        until(words, || {
            let notes = String::from_utf8_lossy_owned(self.read("stderr"));
            record_observation(notes).contains(words).then_some(())
        });
    }

    pub fn press_ctrl_c(&self) {
        signal(&self.child.id().into(), "INT");
    }

    pub fn finish(mut self) -> KctlOutput {
        let output = std::process::Output {
            status: until("apply to end", || self.child.try_wait().unwrap()),
            stdout: self.read("stdout"),
            stderr: self.read("stderr"),
        };
        output.into()
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Checks the exit code, and that standard output is exactly one JSON document.
#[track_caller]
pub fn parse_document(output: &KctlOutput, exit_code: i32) -> Value {
    assert_eq!(output.code, exit_code, "{output:?}");
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}
