//! The ledger: the agent's state file. It has the current spec, the last list of plugins that Kong
//! was proven to run, and past attempts.
//!
//! The stored spec is also a *fence*: the agent never goes back to an older one, not even after a
//! restart. A spec's *generation* grows with every change. Its *epoch* distinguishes a cluster that
//! was restored from a backup from the original.
//!
//! [`LedgerState`] is the content, with the rules for accepting a spec. [`Ledger`] is the open
//! file, which every write replaces atomically. A failed write ends the process, because the
//! content of the disk is unknown after it. ARCHITECTURE.md lists the fence as invariant I8.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::mutant::Mutant;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::nonce;
use kctl_shared::spec::{NodeSpec, ReleaseRef};
use kctl_shared::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::attempts::Attempts;
use crate::config::Config;
use crate::durable;
use crate::gateway::WantedPlugins;
use crate::guarded;
use crate::next_start::NextStart;
use crate::reconcile::DrainState;
use crate::takeovers::Takeovers;

/// How many numbers for link directories are reserved with one write.
const LINK_DIR_NUMBERS_PER_WRITE: u64 = 12;

/// The content of the ledger. The field names are the disk format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LedgerState {
    pub node: Option<NodeId>,
    /// The random id of this installation. It reveals a copy of the directory on another machine.
    pub nonce: String,
    /// The number of starts of the agent.
    pub boot: u64,
    pub spec: Option<NodeSpec>,
    /// The last list of plugins that Kong was proven to run. A rollback returns to it.
    pub proven: WantedPlugins,
    /// The names that this agent has added to Kong's `plugins`. It leaves all others alone.
    pub managed: BTreeSet<PluginName>,
    pub attempts: Attempts,
    /// Each change of Kong gets a numbered *link directory*, with links to the releases to load.
    /// Those up to this number may exist or have existed. The numbers are never reused.
    #[serde(rename = "generation")]
    pub reserved_link_dirs: u64,
    /// A reload has failed, and `proven` is not restored yet.
    #[serde(rename = "put_back_due")]
    pub rollback_due: bool,
    /// When the agent last changed what Kong loads.
    #[serde(default)]
    pub last_reload: Option<Timestamp>,
    /// Plugins whose files were restored after others changed them, without a reload of Kong since.
    #[serde(default)]
    pub tainted: BTreeSet<PluginName>,
    /// Plugins that the agent leaves unchanged after the node has moved to a restored cluster,
    /// whose specs may be out of date. This has nothing to do with `kctl node hold`.
    ///
    /// The value is the release that the cluster had enabled at the move, if any. Once the cluster
    /// enables something else, that is a new decision, and the plugin is no longer held.
    #[serde(default)]
    pub held: BTreeMap<PluginName, Option<ReleaseRef>>,
    /// Whether the node is in its load balancer.
    #[serde(default)]
    pub traffic: DrainState,
    /// Releases that were put into kong.conf while Kong was down.
    #[serde(default)]
    pub next_start: NextStart,
    /// Set if a container has started without a spec. When the first spec arrives, all plugins that
    /// it enables are added to `managed`, even those that the user has listed too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_over: bool,
    /// The plugins that the container took from its fallback directory, if it started that way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<BTreeMap<PluginName, ReleaseRef>>,
    /// Plugins that the user had listed before an operation made them kctl's.
    #[serde(default, skip_serializing_if = "Takeovers::is_empty")]
    pub takeovers: Takeovers,
}

impl LedgerState {
    /// Counts another start of the agent. All other state stays, above all the spec.
    pub fn restart(&mut self) {
        self.boot += 1;
        // A mutant is a bug that tests switch on, to show that they would catch it.
        if Mutant::FenceForgotten.is_planted() {
            self.spec = None;
        }
    }

    /// Becomes a new installation that follows no cluster yet. It still knows which plugins on the
    /// node are kctl's.
    pub fn start_over(&mut self, nonce: String) {
        let former = std::mem::replace(
            self,
            Self {
                nonce,
                ..Self::default()
            },
        );
        self.inherit(former);
    }

    /// Takes over the plugins of the `former` agent of the same Kong and the same Lua directory.
    /// Plugins that the spec does not name yet go into `held`, so they stay loaded until the
    /// cluster has adopted or installed them.
    pub fn take_over(&mut self, former: Self) {
        self.inherit(former);
        self.held.clear();
        for plugin in self.proven.listed.keys() {
            let is_in_spec = self
                .spec
                .as_ref()
                .is_some_and(|spec| spec.plugins.contains_key(plugin));
            if !is_in_spec {
                self.held.insert(plugin.clone(), None);
            }
        }
    }

    /// Takes the fields that describe the node's plugins, and none that belong to a cluster.
    fn inherit(&mut self, former: Self) {
        self.proven = former.proven;
        self.managed = former.managed;
        self.reserved_link_dirs = former.reserved_link_dirs;
        self.tainted = former.tainted;
    }

    /// Whether the agent should switch to `spec`; false if it follows the same one already.
    ///
    /// # Errors
    /// `STALE_SPEC` for an older spec, `SPEC_CONFLICT` for the same generation with other content,
    /// `EPOCH_CHANGED` for a cluster that this node is not approved to move to.
    pub fn admits(&self, spec: &NodeSpec) -> Result<bool, Fault> {
        let Some(current) = &self.spec else {
            return Ok(true);
        };
        if spec.epoch != current.epoch {
            if spec.supersedes == Some(current.epoch) {
                return Ok(true);
            }
            return Err(Fault::new(
                Code::EPOCH_CHANGED,
                format!(
                    "the control plane has epoch {}, but this node follows epoch {}",
                    spec.epoch, current.epoch
                ),
            )
            .hint(format!("kctl node approve {}", spec.node)));
        }

        let new = (spec.epoch, spec.generation);
        let old = (current.epoch, current.generation);
        // Tests can plant the bug that the previous generation is still accepted.
        let tolerance = u64::from(Mutant::FenceOffByOne.is_planted());
        if spec.generation + tolerance < current.generation {
            return Err(Fault::new(
                Code::STALE_SPEC,
                format!("generation {new:?} is older than {old:?}"),
            ));
        }
        if new == old && !has_same_content(spec, current) {
            return Err(Fault::new(
                Code::SPEC_CONFLICT,
                format!("generation {new:?} was received before with other content"),
            ));
        }
        Ok(*current != *spec)
    }

    /// Makes `spec` the current one. The caller has checked it with [`Self::admits`].
    pub fn follow(&mut self, spec: NodeSpec) {
        let changes_epoch = self
            .spec
            .as_ref()
            .is_some_and(|current| current.epoch != spec.epoch);
        if changes_epoch {
            // Attempts refer to log positions, and those of the two clusters are not comparable.
            self.attempts = Attempts::default();
            self.hold_all_plugins(&spec);
        }

        // A plugin is no longer held once the cluster wants something else for it.
        self.held.retain(|plugin, held| {
            spec.plugins
                .get(plugin)
                .is_none_or(|plugin_spec| plugin_spec.enabled == *held)
        });
        self.attempts
            .retain(|plugin| spec.plugins.contains_key(plugin));

        if self.takes_over {
            self.takes_over = false;
            for (plugin, plugin_spec) in &spec.plugins {
                if plugin_spec.enabled.is_some() {
                    self.managed.insert(plugin.clone());
                }
            }
        }
        self.spec = Some(spec);
    }

    /// Holds the plugins that the node runs, and those in the first `spec` of a new epoch.
    fn hold_all_plugins(&mut self, spec: &NodeSpec) {
        self.held.clear();
        for plugin in self.proven.listed.keys() {
            self.held.insert(plugin.clone(), None);
        }
        for (plugin, plugin_spec) in &spec.plugins {
            self.held
                .insert(plugin.clone(), plugin_spec.enabled.clone());
        }
    }
}

/// Whether `spec` says the same as the stored spec. An older version of the agent may have stored
/// that spec without the fields of newer feature levels, so the reduced form counts as equal too.
fn has_same_content(spec: &NodeSpec, stored: &NodeSpec) -> bool {
    spec.hash() == stored.hash() || spec.clone().at_level(Level::ONE).hash() == stored.hash()
}

/// The open ledger. It holds the lock on the state directory.
#[derive(Debug)]
pub struct Ledger {
    path: PathBuf,
    record: LedgerState,
    /// The number of the newest link directory of this run. It never exceeds the reserved numbers.
    last_link_dir_number: u64,
    /// The content on the disk.
    written: Vec<u8>,
    _lock: File,
}

fn state_dir_fault(path: &Path, error: &io::Error) -> Fault {
    Fault::new(Code::STATE_DIR, format!("{}: {error}", path.display()))
        .hint("check the agent's state_dir")
}

fn corruption_fault(path: &Path, why: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::LEDGER_CORRUPT,
        format!("{} is damaged: {why}", path.display()),
    )
    .hint("move the agent's state directory away and register the node under a new id")
}

/// Puts the digest of `body` before it.
fn with_checksum(body: &[u8]) -> Vec<u8> {
    [format!("{}\n", Digest::of(body)).as_bytes(), body].concat()
}

impl Ledger {
    /// Locks the directory and records a start of the agent.
    ///
    /// # Errors
    /// `AGENT_RUNNING` when another agent has the directory, `LEDGER_CORRUPT`, `STATE_DIR`.
    pub fn open(dir: &Path, node: &NodeId) -> Result<Self, Fault> {
        Ok(Self::lock_and_read(dir)?.check_node(dir, node)?.start(node))
    }

    /// Like [`Self::open`], but records nothing yet. A start that fails early must not count: the
    /// number of starts reveals a state directory that was restored from an old copy.
    ///
    /// An *ephemeral* node, such as a container, may find the ledger of another node in its image.
    /// It then becomes a new installation.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn lock(config: &Config) -> Result<Self, Fault> {
        let Config {
            state_dir,
            node,
            group,
            ephemeral,
            ..
        } = config;
        let mut ledger = Self::lock_and_read(state_dir)?;

        // The nonce of an ephemeral node names its group, and that of a permanent node names none.
        let expected_group = ephemeral.then(|| group.as_str());
        let has_changed_kind_or_group = nonce::group(&ledger.record.nonce) != expected_group;
        let is_from_image = *ephemeral && ledger.belongs_to_other_node(node);
        if has_changed_kind_or_group || is_from_image {
            let random = uuid::Uuid::new_v4();
            ledger.record.start_over(if *ephemeral {
                nonce::ephemeral(group, random)
            } else {
                random.to_string()
            });
        }
        ledger.check_node(state_dir, node)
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
            Ok(bytes) => parse(&bytes).map_err(|why| corruption_fault(&path, why))?,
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

    /// The nonce of this installation, written to disk first if it is new.
    pub fn durable_nonce(&mut self) -> &str {
        let has_never_started = self.record.node.is_none();
        if has_never_started {
            self.write("ledger.start");
        }
        &self.record.nonce
    }

    /// Records a start of the agent, after [`Self::lock`].
    #[must_use]
    pub fn start(mut self, node: &NodeId) -> Self {
        self.record.node = Some(node.clone());
        self.record.restart();
        self.last_link_dir_number = self.record.reserved_link_dirs;
        self.write("ledger.start");
        self
    }

    /// Whether an agent or a boot gate uses the directory now.
    pub fn is_locked(dir: &Path) -> bool {
        File::open(dir.join("lock")).is_ok_and(|lock| lock.try_lock().is_err())
    }

    /// Reads the record without locking it, while another process may use it.
    ///
    /// # Errors
    /// `LEDGER_CORRUPT`, `STATE_DIR`.
    pub fn peek(dir: &Path) -> Result<LedgerState, Fault> {
        let path = dir.join("ledger");
        let bytes = guarded::read(&path).map_err(|e| state_dir_fault(&path, &e))?;
        parse(&bytes).map_err(|why| corruption_fault(&path, why))
    }

    pub fn record(&self) -> &LedgerState {
        &self.record
    }

    /// A number that no link directory ever had. Numbers are reserved on the disk in blocks of
    /// `LINK_DIR_NUMBERS_PER_WRITE`.
    pub fn reserve_link_dir_number(&mut self) -> u64 {
        if self.last_link_dir_number >= self.record.reserved_link_dirs {
            self.update("ledger.generation", |record| {
                record.reserved_link_dirs += LINK_DIR_NUMBERS_PER_WRITE
            });
        }
        self.last_link_dir_number += 1;
        self.last_link_dir_number
    }

    /// Makes a change that a crash may lose. The next [`Self::update`] writes it to the disk.
    pub fn update_in_memory(&mut self, change: impl FnOnce(&mut LedgerState)) {
        change(&mut self.record);
    }

    /// Changes the record and returns once it is on the disk. `step` names the write for the tests
    /// that inject faults; see [`durable::STEPS`].
    pub fn update(&mut self, step: &'static str, change: impl FnOnce(&mut LedgerState)) {
        change(&mut self.record);
        self.write(step);
    }

    fn write(&mut self, step: &'static str) {
        let body = serde_json::to_vec(&self.record).unwrap_or_default();
        if body == self.written {
            return;
        }
        if let Err(error) = durable::replace(step, &self.path, &with_checksum(&body)) {
            tracing::error!(
                %error,
                path = %self.path.display(),
                "{}: exiting, because the content of the disk is unknown",
                Code::LEDGER_WRITE_FAILED
            );
            std::process::exit(durable::EXIT_DISK_STATE_UNKNOWN);
        }
        self.written = body;
    }

    /// Accepts a new spec if [`LedgerState::admits`] it. Returns whether anything changed.
    ///
    /// # Errors
    /// `STALE_SPEC` for an older one, `SPEC_CONFLICT` for the same generation with other content.
    pub fn accept(&mut self, spec: NodeSpec) -> Result<bool, Fault> {
        if !self.record.admits(&spec)? {
            return Ok(false);
        }
        self.update("ledger.spec", |record| record.follow(spec));
        Ok(true)
    }
}

/// Parses the file: a line with the checksum, and then JSON.
fn parse(bytes: &[u8]) -> Result<LedgerState, String> {
    let end = bytes
        .iter()
        .position(|b| *b == b'\n')
        .ok_or("the file has no checksum")?;
    let checksum = &bytes[..end];
    let body = &bytes[end + 1..];
    if checksum != Digest::of(body).to_string().as_bytes() {
        return Err("the checksum does not match".into());
    }
    serde_json::from_slice(body).map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use kctl_shared::operation_id::OperationId;

    use super::*;

    fn node() -> NodeId {
        NodeId::parse("n1").unwrap()
    }

    #[test]
    fn an_upgraded_agent_accepts_the_whole_form_of_its_spec() {
        let whole = NodeSpec {
            secrets: [("a".into(), ["config.key".into()].into())].into(),
            ..spec(7)
        };
        let record = LedgerState {
            spec: Some(whole.clone().at_level(Level::ONE)),
            ..LedgerState::default()
        };
        assert_eq!(record.admits(&whole), Ok(true));
    }

    fn spec(generation: u64) -> NodeSpec {
        NodeSpec::empty(node(), 1, generation)
    }

    #[test]
    fn fences_survive_restarts() {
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
                .durable_nonce(),
            nonce
        );
        let mut ledger = Ledger::open(dir.path(), &node()).unwrap();
        assert_eq!(ledger.record().nonce, nonce);
        assert_eq!(ledger.record().boot, boot + 1);

        // The stored spec still rejects an older one, and other content under its generation.
        assert_eq!(ledger.accept(spec(4)).unwrap_err().code, Code::STALE_SPEC);
        let other = NodeSpec {
            task: Some(kctl_shared::spec::EntityTask {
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

    fn config(state_dir: &Path, keys: &str) -> Config {
        Config {
            state_dir: state_dir.into(),
            ..Config::parse(keys, Path::new("")).unwrap()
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

    #[test]
    fn another_epoch_is_followed_only_after_approval() {
        let dir = tempfile::tempdir().unwrap();
        let mut ledger = Ledger::open(dir.path(), &node()).unwrap();
        assert!(ledger.accept(spec(5)).unwrap());
        let release =
            |version: &str| Some(ReleaseRef::new(version, Digest::of(version.as_bytes())));
        let plugin_spec = kctl_shared::spec::PluginSpec {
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

        // The node follows such a spec, and holds its plugin.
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
        assert_eq!(ledger.record().held.len(), 1, "it wants the same");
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
