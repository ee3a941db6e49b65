//! The ledger: the agent's state file, which holds a [`LedgerState`].
//!
//! Every write replaces the file atomically. A full disk leaves the former file intact, so the
//! ledger keeps the change in memory and writes it later. Any other failed write ends the process,
//! because the content of the disk is unknown after it.
//!
//! The nonce in it is the random id of this installation of the agent. The ledger also gives each
//! *link directory*, which has links to the files of one list of plugins, its number.

mod migration;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_host::{disk, durable, guarded};
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::format::Format;
use kctl_protocol::name::NodeId;
use kctl_protocol::nonce;
use kctl_protocol::spec::{Failure, NodeSpec};
use kctl_reconcile::ledger_state::LedgerState;
use serde::{Deserialize, Serialize};

use crate::config::NodeAgentConfig;

/// How many numbers for link directories are reserved with one write.
const LINK_DIR_NUMBERS_PER_WRITE: u64 = 12;

/// The open ledger. It holds the lock on the state directory.
#[derive(Debug)]
pub struct Ledger {
    path: PathBuf,
    record: LedgerState,
    /// The number of the newest link directory of this run. It never exceeds the reserved numbers.
    last_link_dir_number: u64,
    /// The JSON that this process wrote last, to skip writes that would change nothing.
    written: Vec<u8>,
    /// Why the last write found no room.
    disk_full: Option<Failure>,
    /// The newest spec (the node's desired state), while a full disk keeps it out of `record`.
    unsaved_spec: Option<NodeSpec>,
    _lock: File,
}

/// The JSON of the file.
#[derive(Serialize)]
struct LedgerFile<'a> {
    /// The format of the whole state directory.
    format: Format,
    #[serde(flatten)]
    record: &'a LedgerState,
}

/// The part of [`LedgerFile`] that every version of kctl can read.
#[derive(Deserialize)]
struct Header {
    #[serde(default = "migration::unnumbered_format")]
    format: Format,
}

fn state_dir_fault(path: &Path, error: &io::Error) -> Fault {
    Fault::at_path(Code::STATE_DIR, path, error).hint("check the agent's state_dir")
}

fn corruption_fault(path: &Path, why: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::LEDGER_CORRUPT,
        format!("{} is damaged: {why}", path.display()),
    )
    .hint("move the agent's state directory away and register the node under a new id")
}

fn disk_full_fault(failure: Failure) -> Fault {
    Fault::new(failure.code, failure.message).hint("free some space on that file system")
}

/// Puts the digest of `body` before it.
fn with_checksum(body: &[u8]) -> Vec<u8> {
    [format!("{}\n", Digest::of(body)).as_bytes(), body].concat()
}

fn generate_nonce(config: &NodeAgentConfig) -> String {
    let random = uuid::Uuid::new_v4();
    if config.ephemeral {
        nonce::ephemeral(&config.group, random)
    } else {
        random.to_string()
    }
}

impl Ledger {
    /// Locks the directory and records a start of the agent.
    ///
    /// # Errors
    /// `AGENT_RUNNING` when another agent has the directory, `FORMAT_MISMATCH`, `LEDGER_CORRUPT`,
    /// `STATE_DIR`, `STATE_NOT_WRITTEN`.
    pub fn open(dir: &Path, node: &NodeId) -> Result<Self, Fault> {
        Ok(Self::lock_and_read(dir)?.check_node(dir, node)?.start(node))
    }

    /// Locks the directory and reads the file, but leaves counting the start to [`Self::start`]. A
    /// start that fails early must not count, because the leader uses the count to detect a state
    /// directory that was restored from an old copy.
    ///
    /// An ephemeral node, such as a container, may find the ledger of another node in its image. It
    /// then becomes a new installation.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn lock(config: &NodeAgentConfig) -> Result<Self, Fault> {
        let mut ledger = Self::lock_and_read(&config.state_dir)?;
        if ledger.is_of_other_installation(config) {
            ledger.record.start_over(generate_nonce(config));
        }
        ledger.check_node(&config.state_dir, &config.node)
    }

    /// Whether the ledger no longer fits `config`, so that the node needs a new nonce.
    fn is_of_other_installation(&self, config: &NodeAgentConfig) -> bool {
        // Only the nonce of an ephemeral node contains the name of its group.
        let former_group = nonce::group(&self.record.nonce);
        if config.ephemeral {
            former_group != Some(config.group.as_str()) || self.belongs_to_other_node(&config.node)
        } else {
            // True if the node was ephemeral before.
            former_group.is_some()
        }
    }

    /// Locks the directory and reads the file. Without a file, this is a new installation.
    fn lock_and_read(dir: &Path) -> Result<Self, Fault> {
        let failed = |e| state_dir_fault(dir, &e);
        fs::create_dir_all(dir).map_err(failed)?;
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700)).map_err(failed)?;
        let lock = File::create(dir.join("lock")).map_err(failed)?;
        if lock.try_lock().is_err() {
            return Err(Fault::new(
                Code::AGENT_RUNNING,
                format!("another agent uses {}", dir.display()),
            )
            .hint("stop the other agent, or give this one its own state_dir"));
        }

        let path = dir.join("ledger");
        let record = match fs::read(&path) {
            Ok(bytes) => {
                let (format, record) = parse(&path, &bytes)?;
                migration::convert_files(format, dir)?;
                record
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => LedgerState {
                nonce: uuid::Uuid::new_v4().to_string(),
                ..LedgerState::default()
            },
            Err(e) => return Err(failed(e)),
        };
        Ok(Self {
            path,
            last_link_dir_number: record.reserved_link_dirs,
            record,
            written: Vec::new(),
            disk_full: None,
            unsaved_spec: None,
            _lock: lock,
        })
    }

    fn belongs_to_other_node(&self, node: &NodeId) -> bool {
        self.record.node.as_ref().is_some_and(|owner| owner != node)
    }

    fn check_node(self, dir: &Path, node: &NodeId) -> Result<Self, Fault> {
        if self.belongs_to_other_node(node) {
            return Err(Fault::new(
                Code::STATE_DIR,
                format!("{} belongs to another node", dir.display()),
            )
            .hint(
                "give each node its own state_dir; for machines from one image: ephemeral = true",
            ));
        }
        Ok(self)
    }

    /// The nonce of this installation. A new one is written to the disk first, because the node's
    /// certificate will be bound to it.
    ///
    /// # Errors
    /// `DISK_FULL`.
    pub fn durable_nonce(&mut self) -> Result<&str, Fault> {
        let has_never_started = self.record.node.is_none();
        if has_never_started {
            self.write("ledger.start");
            self.ensure_saved().map_err(disk_full_fault)?;
        }
        Ok(&self.record.nonce)
    }

    /// Records a start of the agent, after [`Self::lock`].
    #[must_use]
    pub fn start(mut self, node: &NodeId) -> Self {
        self.record.node = Some(node.clone());
        self.record.restart();
        // The previous run may have used any reserved number, so continue after all of them.
        self.last_link_dir_number = self.record.reserved_link_dirs;
        self.write("ledger.start");
        self
    }

    /// Whether a process, such as a running agent, holds the lock on the directory.
    pub fn is_locked(dir: &Path) -> bool {
        File::open(dir.join("lock")).is_ok_and(|lock| lock.try_lock().is_err())
    }

    /// Reads the record without locking it, while another process may use it.
    ///
    /// # Errors
    /// `FORMAT_MISMATCH`, `LEDGER_CORRUPT`, `STATE_DIR`.
    pub fn peek(dir: &Path) -> Result<LedgerState, Fault> {
        let path = dir.join("ledger");
        let bytes = guarded::read(&path).map_err(|e| state_dir_fault(&path, &e))?;
        let (_format, record) = parse(&path, &bytes)?;
        Ok(record)
    }

    pub fn record(&self) -> &LedgerState {
        &self.record
    }

    /// A number that no link directory ever had. Numbers are reserved on the disk in blocks of
    /// `LINK_DIR_NUMBERS_PER_WRITE`.
    ///
    /// # Errors
    /// `DISK_FULL`.
    pub fn reserve_link_dir_number(&mut self) -> Result<u64, Failure> {
        if self.last_link_dir_number >= self.record.reserved_link_dirs {
            self.try_update("ledger.generation", |record| {
                record.reserved_link_dirs += LINK_DIR_NUMBERS_PER_WRITE
            })?;
        }
        self.last_link_dir_number += 1;
        Ok(self.last_link_dir_number)
    }

    /// Makes a change that a crash may lose. The next [`Self::update`] writes it to the disk.
    pub fn update_in_memory(&mut self, change: impl FnOnce(&mut LedgerState)) {
        change(&mut self.record);
    }

    /// Records what has happened. On a full disk, it stays in memory until [`Self::catch_up`].
    /// `step` names the write for the tests that inject faults; see [`durable::STEPS`].
    pub fn update<T>(
        &mut self,
        step: &'static str,
        change: impl FnOnce(&mut LedgerState) -> T,
    ) -> T {
        let result = change(&mut self.record);
        self.write(step);
        result
    }

    /// Records what must be on the disk before the caller goes on.
    ///
    /// # Errors
    /// `DISK_FULL`; the record is then unchanged.
    pub fn try_update(
        &mut self,
        step: &'static str,
        change: impl FnOnce(&mut LedgerState),
    ) -> Result<(), Failure> {
        let former = self.record.clone();
        self.update(step, change);
        self.ensure_saved().inspect_err(|_| self.record = former)
    }

    /// `DISK_FULL`, while the last write has found no room.
    pub fn disk_full(&self) -> Option<&Failure> {
        self.disk_full.as_ref()
    }

    fn ensure_saved(&self) -> Result<(), Failure> {
        self.disk_full.clone().map_or(Ok(()), Err)
    }

    /// Retries the writes that have found no room.
    pub fn catch_up(&mut self) {
        if let Some(spec) = self.unsaved_spec.take() {
            let _retried_later = self.save_spec(spec);
        } else if self.disk_full.is_some() {
            self.write("ledger.caught-up");
        }
    }

    fn write(&mut self, step: &'static str) {
        let file = LedgerFile {
            format: Format::CURRENT,
            record: &self.record,
        };
        let body = serde_json::to_vec(&file).unwrap_or_default();
        // On a full disk, write even an unchanged record, to find out whether there is room again.
        if body == self.written && self.disk_full.is_none() {
            return;
        }
        match durable::replace(step, &self.path, &with_checksum(&body)) {
            Ok(()) => {
                self.written = body;
                if self.disk_full.take().is_some() {
                    tracing::info!("the disk has room again");
                }
            }
            Err(error) if disk::is_full(&error) => {
                let shortage = disk::io_failure("the agent cannot write", &self.path, &error);
                if self.disk_full.is_none() {
                    tracing::warn!(%shortage, "changes of plugins wait for free space");
                }
                self.disk_full = Some(shortage);
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    path = %self.path.display(),
                    "{}: exiting, because the content of the disk is unknown",
                    Code::LEDGER_WRITE_FAILED
                );
                std::process::exit(durable::EXIT_DISK_STATE_UNKNOWN);
            }
        }
    }

    /// Stores a new spec, the node's desired state. Returns false if the ledger has it already.
    ///
    /// # Errors
    /// `STALE_SPEC` for an older one, `SPEC_CONFLICT` for the same generation with other content.
    /// After `DISK_FULL`, [`Self::catch_up`] stores it.
    pub fn accept(&mut self, spec: NodeSpec) -> Result<bool, Fault> {
        if !self.admits(&spec)? {
            return Ok(false);
        }
        self.save_spec(spec).map_err(disk_full_fault)?;
        Ok(true)
    }

    /// The newest valid spec, even if it is not on the disk yet.
    pub fn newest_spec(&self) -> Option<&NodeSpec> {
        self.unsaved_spec.as_ref().or(self.record.spec.as_ref())
    }

    /// Whether `spec` is newer than [`Self::newest_spec`]. Fails as [`Self::accept`] does.
    fn admits(&self, spec: &NodeSpec) -> Result<bool, Fault> {
        let Some(unsaved_spec) = &self.unsaved_spec else {
            return self.record.admits(spec);
        };
        let mut caught_up = self.record.clone();
        caught_up.follow(unsaved_spec.clone());
        caught_up.admits(spec)
    }

    fn save_spec(&mut self, spec: NodeSpec) -> Result<(), Failure> {
        let outcome = self.try_update("ledger.spec", |record| record.follow(spec.clone()));
        self.unsaved_spec = outcome.is_err().then_some(spec);
        outcome
    }
}

/// Parses the file: a line with the checksum, and then JSON. Returns the file's format, and the
/// record converted to the current one.
fn parse(path: &Path, bytes: &[u8]) -> Result<(Format, LedgerState), Fault> {
    let end = bytes
        .iter()
        .position(|b| *b == b'\n')
        .ok_or_else(|| corruption_fault(path, "the file has no checksum"))?;
    let checksum = &bytes[..end];
    let body = &bytes[end + 1..];
    if checksum != Digest::of(body).to_string().as_bytes() {
        return Err(corruption_fault(path, "the checksum does not match"));
    }

    let damaged = |error| corruption_fault(path, error);
    let Header { format } = serde_json::from_slice(body).map_err(damaged)?;
    format.check_supported(path.display())?;
    let mut record = serde_json::from_slice(body).map_err(damaged)?;
    migration::convert_record(format, &mut record);
    Ok((format, record))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kctl_protocol::operation_id::OperationId;
    use kctl_protocol::spec::{EntityTask, PluginSpec, ReleaseRef};

    use super::*;

    fn node() -> NodeId {
        NodeId::parse("n1").unwrap()
    }

    fn spec(generation: u64) -> NodeSpec {
        NodeSpec::empty(node(), 1, generation)
    }

    #[test]
    fn the_nonce_and_the_accepted_spec_survive_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledger = Ledger::open(dir.path(), &node()).unwrap();
        assert_eq!(
            Ledger::open(dir.path(), &node()).unwrap_err().code,
            Code::AGENT_RUNNING
        );
        assert!(ledger.accept(spec(5)).unwrap());
        let nonce = ledger.record().nonce.clone();
        let boot = ledger.record().boot;
        drop(ledger);

        // Locking alone keeps the nonce, and does not count as a start.
        assert_eq!(
            Ledger::lock(&config(dir.path(), "node = 'n1'"))
                .unwrap()
                .durable_nonce()
                .unwrap(),
            nonce
        );
        let mut ledger = Ledger::open(dir.path(), &node()).unwrap();
        assert_eq!(ledger.record().nonce, nonce);
        assert_eq!(ledger.record().boot, boot + 1);

        // The stored spec still rejects an older one, and other content under its generation.
        assert_eq!(ledger.accept(spec(4)).unwrap_err().code, Code::STALE_SPEC);
        let other = NodeSpec {
            task: Some(EntityTask {
                grant: Default::default(),
                operation: OperationId::new("o"),
                plugin: "p".parse().unwrap(),
                delete: Default::default(),
                attach: Default::default(),
                scan_only: false,
            }),
            ..spec(5)
        };
        assert_eq!(ledger.accept(other).unwrap_err().code, Code::SPEC_CONFLICT);
        assert!(!ledger.accept(spec(5)).unwrap());
    }

    fn config(state_dir: &Path, keys: &str) -> NodeAgentConfig {
        NodeAgentConfig {
            state_dir: state_dir.into(),
            ..NodeAgentConfig::parse(keys, Path::new("")).unwrap()
        }
    }

    #[test]
    fn only_an_ephemeral_node_takes_over_the_state_of_another_node() {
        let dir = tempfile::tempdir().unwrap();
        let start = |keys: &str| {
            let config = config(dir.path(), keys);
            Ledger::lock(&config).map(|ledger| ledger.start(&config.node))
        };
        let mut image = start("node = 'n1'").unwrap();
        image.accept(spec(5)).unwrap();
        image.update("ledger.managed", |record| {
            record.managed.extend(["p".parse().unwrap()])
        });
        let former = image.record().clone();
        drop(image);

        assert_eq!(start("node = 'n2'").unwrap_err().code, Code::STATE_DIR);
        let new = start("node = 'n2'\nephemeral = true")
            .unwrap()
            .record()
            .clone();
        assert_eq!(new.boot, 1);
        assert_eq!(new.spec, None);
        assert_eq!(new.managed, former.managed);

        // The new installation survives a restart, but not another change of the node.
        assert_eq!(
            start("node = 'n2'\nephemeral = true")
                .unwrap()
                .record()
                .nonce,
            new.nonce
        );
        assert_ne!(
            start("node = 'n3'\nephemeral = true")
                .unwrap()
                .record()
                .nonce,
            new.nonce
        );
    }

    /// A cluster gets a new *epoch* when it is restored from a backup. Once a user has approved the
    /// move of a node, its spec names the former epoch in `supersedes`.
    #[test]
    fn another_epoch_is_followed_only_after_approval() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledger = Ledger::open(dir.path(), &node()).unwrap();
        assert!(ledger.accept(spec(5)).unwrap());
        let release =
            |version: &str| Some(ReleaseRef::new(version, Digest::of(version.as_bytes())));
        let plugin_spec = PluginSpec {
            enabled: release("1"),
            ..Default::default()
        };
        let plugins = BTreeMap::from([("p".parse().unwrap(), plugin_spec)]);

        // Whatever its numbers are, a spec of another epoch must supersede the node's own epoch.
        for (epoch, generation) in [(2, 9), (2, 1), (0, 9)] {
            let other = NodeSpec {
                epoch,
                ..spec(generation)
            };
            assert_eq!(ledger.accept(other).unwrap_err().code, Code::EPOCH_CHANGED);
            let other = NodeSpec {
                epoch,
                // The node follows epoch 1.
                supersedes: Some(7),
                ..spec(generation)
            };
            assert_eq!(ledger.accept(other).unwrap_err().code, Code::EPOCH_CHANGED);
        }

        // The node accepts an approved spec. But the backup may be out of date, so the plugin is
        // held: the agent leaves it unchanged.
        let other = NodeSpec {
            epoch: 2,
            supersedes: Some(1),
            plugins,
            ..spec(1)
        };
        assert!(ledger.accept(other.clone()).unwrap());
        assert_eq!(ledger.record().held.len(), 1);
        assert_eq!(
            ledger.accept(spec(6)).unwrap_err().code,
            Code::EPOCH_CHANGED,
            "no way back"
        );

        // The plugin stays held until the new cluster enables another release.
        let mut later = NodeSpec {
            generation: 8,
            ..other
        };
        later.plugins.values_mut().for_each(|p| p.grant.index = 8);
        assert!(ledger.accept(later.clone()).unwrap());
        assert_eq!(ledger.record().held.len(), 1, "the release is the same");
        later.generation = 9;
        later
            .plugins
            .values_mut()
            .for_each(|p| p.enabled = release("2"));
        assert!(ledger.accept(later).unwrap());
        assert!(ledger.record().held.is_empty(), "decided in this epoch");
    }

    #[test]
    fn damaged_ledgers_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        drop(Ledger::open(dir.path(), &node()).unwrap());
        let path = dir.path().join("ledger");
        let mut bytes = fs::read(&path).unwrap();
        let last = bytes.len() - 2;
        bytes[last] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert_eq!(
            Ledger::open(dir.path(), &node()).unwrap_err().code,
            Code::LEDGER_CORRUPT
        );
    }
}
