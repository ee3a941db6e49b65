//! Members and agents that a test starts itself, outside `kctl dev`, with their configuration files
//! and a user's machine to reach them from.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use kctl_stand_in::dev::ports;
use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::{Cluster, KctlOutput, kctl_binary};
use crate::process::signal;
use crate::wait::{record_observation, until};

/// A process that is killed when this is dropped.
#[derive(Debug)]
pub struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    pub fn member(config: &Path) -> Self {
        Self::start(Command::new(kctl_binary()), "control-plane", config)
    }

    pub fn agent(config: &Path) -> Self {
        Self::start(Command::new(kctl_binary()), "node-agent", config)
    }

    /// Runs `kctl VERB --config CONFIG`. The log is beside the configuration.
    pub fn start(mut kctl: Command, verb: &str, config: &Path) -> Self {
        let log = config.with_extension("log");
        kctl.args([verb, "--config"])
            .arg(config)
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        Self {
            child: kctl.stderr(File::create(&log).unwrap()).spawn().unwrap(),
            log,
        }
    }

    /// Everything that the process has logged so far.
    pub fn read_log(&self) -> String {
        record_observation(fs::read_to_string(&self.log).unwrap_or_default())
    }

    pub fn wait_for_log(&self, words: &str) {
        until(&format!("{words} in {}", self.log.display()), || {
            self.read_log().contains(words).then_some(())
        });
    }

    pub fn pid(&self) -> Value {
        self.child.id().into()
    }

    /// Sends SIGTERM, as a supervisor would, and checks that the process exits with 0.
    pub fn stop(mut self) {
        signal(&self.pid(), "TERM");
        assert_eq!(
            until("the process to end", || self.try_exit_code()),
            Some(0)
        );
    }

    /// `None` while the process runs. Then its exit code, which is `None` if a signal ended it.
    pub fn try_exit_code(&mut self) -> Option<Option<i32>> {
        self.child.try_wait().unwrap().map(|status| status.code())
    }

    /// Waits until it ends with an error that contains `words`.
    pub fn fails_with(mut self, words: &str) {
        assert_eq!(
            until("the process to end", || self.try_exit_code()),
            Some(1)
        );
        assert!(self.read_log().contains(words), "{words}");
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.log.display(), self.read_log());
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The configuration file of a member that lists no other members.
#[derive(Debug)]
pub struct MemberFile {
    pub path: PathBuf,
    pub data_dir: PathBuf,
    pub grpc: String,
    pub http: String,
}

impl MemberFile {
    /// Writes the file into `root`, with unused ports. `extra_toml` has further top-level keys.
    pub fn write(root: &Path, id: u64, scheme: &str, extra_toml: &str) -> Self {
        let addresses = free_addresses(3);
        let [grpc, http, raft] = [0, 1, 2].map(|n: usize| &addresses[n]);
        let path = root.join(format!("member-{id}.toml"));
        let data_dir = root.join(format!("data-{id}"));
        let text = format!(
            "{extra_toml}\n\
             id = {id}\n\
             data_dir = {data_dir:?}\n\
             listen = {{ grpc = \"{grpc}\", http = \"{http}\", raft = \"{raft}\" }}\n\
             [members.{id}]\n\
             grpc = \"{scheme}://{grpc}\"\n\
             http = \"{scheme}://{http}\"\n\
             raft = \"{scheme}://{raft}\"\n"
        );
        fs::write(&path, text).unwrap();
        Self {
            path,
            data_dir,
            grpc: format!("{scheme}://{grpc}"),
            http: format!("{scheme}://{http}"),
        }
    }
}

/// Adds keys to the top of a TOML file.
pub fn prepend(config: &Path, keys: &str) {
    fs::write(
        config,
        format!("{keys}\n{}", fs::read_to_string(config).unwrap()),
    )
    .unwrap();
}

impl Cluster {
    pub fn member_config(&self, id: u64) -> PathBuf {
        self.dir.join(format!("members/{id}/member.toml"))
    }

    /// Configures a member that waits to join. `join_urls` has the quoted URLs of the members that
    /// it contacts by itself.
    pub fn configure_joining_member(&self, id: u64, join_urls: &str) -> MemberFile {
        let token = &self.json(&["cluster", "token", "create"])["token"];
        MemberFile::write(
            self.temp(),
            id,
            "https",
            &format!("join = [{join_urls}]\njoin_token = {token}"),
        )
    }
}

/// A person's machine, with a context file of its own.
#[derive(Debug)]
pub struct Workstation(pub TempDir);

impl Default for Workstation {
    fn default() -> Self {
        Self(tempfile::tempdir().unwrap())
    }
}

impl Workstation {
    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    pub fn run(&self, mut kctl: Command, args: &[&str]) -> KctlOutput {
        kctl.args(args)
            .current_dir(self.dir())
            .env("KCTL_CONFIG", self.dir().join("kctl.toml"));
        kctl.output().unwrap().into()
    }

    pub fn kctl(&self, args: &[&str]) -> KctlOutput {
        self.run(Command::new(kctl_binary()), args)
    }

    /// Logs in to a new encrypted member with the token of its first administrator.
    pub fn login(&self, member: &MemberFile) {
        until("the first login", || {
            let token = fs::read_to_string(member.data_dir.join("admin-token")).ok()?;
            let output = self.kctl(&["auth", "login", &member.grpc, "--token", token.trim()]);
            (output.code == 0).then_some(())
        });
    }
}

/// Unused loopback addresses, reserved for this test.
pub fn free_addresses(count: usize) -> Vec<String> {
    ports::reserve(count)
        .unwrap()
        .into_iter()
        .map(|port| format!("127.0.0.1:{port}"))
        .collect()
}

/// kctl with a clock that is `days` ahead. It preloads the library itself, because the `faketime`
/// command would remain as a process between the test and kctl.
pub fn kctl_days_ahead(days: u32) -> Command {
    let library = Command::new("faketime")
        .args(["-m", "now", "printenv", "LD_PRELOAD"])
        .output()
        .unwrap();
    let mut kctl = Command::new(kctl_binary());
    kctl.env(
        "LD_PRELOAD",
        crate::cluster::KctlOutput::from(library).ok().trim(),
    )
    .env("FAKETIME", format!("+{days}d"));
    kctl.env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .env("NO_FAKE_STAT", "1");
    kctl
}
