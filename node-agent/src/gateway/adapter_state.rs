//! State that the adapter keeps over a restart of the agent: the edit in progress, when it sent which configuration to
//! the running master, and which workers were proven with it.
//!
//! It is safe to lose. Everything in it is about one master of one boot. Without it the adapter observes again, reloads
//! once more than needed, or keeps a directory longer.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::WantedPlugins;
use super::logs::error_log::{ErrorLog, LogMark};
use super::process::{self, ProcessId, ProcessTree};
use crate::durable::{Replacement, replace, replace_all};
use crate::guarded;

/// Number of reloads that are remembered. Older ones have no workers left in practice.
const MAX_LOADS: usize = 64;
/// The step that keeps a copy of `.kong_env`.
const KEEP: &str = "kong.keep-armed";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AdapterState {
    boot: String,
    master: Option<ProcessId>,
    /// In order. The first one is what the master had when the agent found it.
    loads: Vec<Load>,
    /// The latest proof.
    pub proof: Option<Proof>,
    /// Where the error logs ended before the latest reload.
    log: Vec<LogMark>,
    /// The processes that the latest reload replaces. They log errors of their own configuration until they end.
    #[serde(default)]
    pub replaced: BTreeSet<i32>,
    /// An edit that is neither proven nor rolled back.
    pub pending: Option<PendingEdit>,
    /// A restart was begun and nothing was proven since.
    #[serde(default)]
    restarting: bool,
    /// This node began migrations that are to be finished once every node has the plugin.
    #[serde(default)]
    pub migrating: bool,
    /// The custom nginx template of the last reload or restart.
    #[serde(default)]
    template: Option<PathBuf>,
    /// Where the error logs ended when kong.conf was changed for the next master.
    #[serde(default)]
    start_log: Vec<LogMark>,
}

/// A configuration that was sent to the master with a HUP.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Load {
    #[serde(rename = "generation")]
    link_dir: Option<PathBuf>,
    /// Ticks since boot.
    sent: u64,
    proven: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proof {
    pub wanted: WantedPlugins,
    pub workers: BTreeSet<ProcessId>,
}

/// Names that an edit by the agent added to the directive or removed from it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PendingEdit {
    pub added: BTreeSet<String>,
    pub removed: BTreeSet<String>,
    /// The master that ran during the edit.
    #[serde(default)]
    pub master: Option<ProcessId>,
}

impl AdapterState {
    /// Whether `wanted` replaces or drops a release that is proven to run.
    pub fn ends_a_release(&self, wanted: &WantedPlugins) -> bool {
        let mut running = self.proof.iter().flat_map(|proof| &proof.wanted.listed);
        running.any(|(plugin, release)| wanted.listed.get(plugin) != Some(release))
    }

    /// The names that the edit in progress added or removed.
    pub fn unproven(&self) -> BTreeSet<String> {
        self.pending
            .as_ref()
            .map(|edit| &edit.added | &edit.removed)
            .unwrap_or_default()
    }

    /// Forgets everything about another master. The edit in progress stays, because files outlive processes.
    fn about(&mut self, tree: &ProcessTree, prepared: Option<PathBuf>) {
        let boot = process::boot_id();
        if self.boot != boot || self.master != Some(tree.master) {
            let loads = vec![Load {
                link_dir: prepared,
                sent: 0,
                proven: Some(0),
            }];
            *self = Self {
                boot,
                master: Some(tree.master),
                loads,
                pending: self.pending.take(),
                migrating: self.migrating,
                template: self.template.take().filter(|_| self.restarting),
                ..Self::default()
            };
        }
    }

    /// Whether Kong is down because a restart by the agent did not finish. Only valid while no Kong runs.
    pub fn stopped_by_us(&self) -> bool {
        self.restarting && self.boot == process::boot_id()
    }

    /// When the agent last sent this master a HUP, in ticks since boot.
    pub fn reloaded(&self, tree: &ProcessTree) -> Option<u64> {
        self.loads
            .last()
            .map(|load| load.sent)
            .filter(|sent| *sent > 0 && self.master == Some(tree.master))
    }

    /// The log of this master's latest reload, or of its start.
    pub fn log_of(&self, tree: &ProcessTree) -> ErrorLog {
        if self.master == Some(tree.master) {
            ErrorLog::from_marks(&self.log).ignoring(self.replaced.clone())
        } else {
            ErrorLog::from_marks(&self.start_log)
        }
    }

    /// The template of the last reload or restart, unless others have started Kong since.
    pub fn template(self, tree: Option<&ProcessTree>) -> Option<PathBuf> {
        self.template
            .filter(|_| self.restarting || tree.is_none_or(|tree| self.master == Some(tree.master)))
    }

    /// Whether all workers that take new connections were proven to match `wanted`.
    pub fn covers(&self, wanted: &WantedPlugins, tree: &ProcessTree) -> bool {
        self.proof_of(tree)
            .is_some_and(|proof| proof.wanted == *wanted)
    }

    /// The release of a plugin that this master was last proven to have loaded from `link_dir`. Workers that replaced
    /// dead ones since then have loaded the same.
    pub fn loaded(
        &self,
        plugin: &PluginName,
        link_dir: Option<&Path>,
        tree: &ProcessTree,
    ) -> Option<Digest> {
        let proof = self
            .proof
            .as_ref()
            .filter(|_| self.master == Some(tree.master))?;
        let same_place = proof.wanted.link_dir.as_deref() == link_dir;
        proof
            .wanted
            .listed
            .get(plugin)
            .filter(|_| same_place)
            .map(|release| release.digest)
    }

    /// The last proof, if it covers all workers that take new connections.
    pub fn proof_of(&self, tree: &ProcessTree) -> Option<&Proof> {
        let proof = self
            .proof
            .as_ref()
            .filter(|_| self.master == Some(tree.master))?;
        tree.serving()
            .all(|worker| proof.workers.contains(&worker))
            .then_some(proof)
    }

    /// Link directories that the workers of `tree` may have loaded. For workers in the proof, this is the proven one. For
    /// others, it is the last one proven before their start, and every one sent between that proof and their start.
    fn link_dirs_of(&self, tree: &ProcessTree) -> BTreeSet<PathBuf> {
        let mut found = BTreeSet::new();
        for worker in &tree.workers {
            if let Some(proof) = self
                .proof
                .as_ref()
                .filter(|proof| proof.workers.contains(&worker.id))
            {
                found.extend(proof.wanted.link_dir.clone());
                continue;
            }
            let started = worker.id.started;
            let first = self
                .loads
                .iter()
                .rposition(|l| l.proven.is_some_and(|at| at <= started))
                .unwrap_or(0);
            let possible = self.loads[first.min(self.loads.len())..]
                .iter()
                .take_while(|l| l.sent <= started);
            found.extend(possible.filter_map(|load| load.link_dir.clone()));
        }
        found
    }
}

/// [`AdapterState`] in a file that is replaced as a whole.
#[derive(Debug)]
pub struct AdapterStateFile {
    path: PathBuf,
    /// The copy of `.kong_env`.
    pub prepared: PathBuf,
    memory: Mutex<AdapterState>,
}

impl AdapterStateFile {
    /// Reads the record. Starts an empty one if it cannot be read.
    pub fn open(state_dir: &Path) -> Self {
        let path = state_dir.join("kong.json");
        let memory = guarded::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default();
        Self {
            path,
            prepared: state_dir.join("kong_env"),
            memory: Mutex::new(memory),
        }
    }

    /// Gives the record to another agent of the same Kong, which then needs no reload for its first proof.
    pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
        match guarded::read(Self::open(from).path) {
            Ok(bytes) => replace("kong.intend", &Self::open(to).path, &bytes),
            Err(_) => Ok(()),
        }
    }

    /// Keeps a copy of `.kong_env`, which is deleted and written anew by every `prepare`.
    pub fn keep_prepared(&self, path: &Path) -> Result<(), Failure> {
        self.unkept(path).map_or(Ok(()), |bytes| {
            replace(KEEP, &self.prepared, &bytes).map_err(|e| not_written(&self.prepared, &e))
        })
    }

    /// The content of `.kong_env`, unless it is empty or already copied.
    fn unkept(&self, path: &Path) -> Option<Vec<u8>> {
        let bytes = guarded::read(path).ok().filter(|bytes| !bytes.is_empty())?;
        (guarded::read(&self.prepared).ok().as_ref() != Some(&bytes)).then_some(bytes)
    }

    pub fn memory(&self) -> AdapterState {
        self.memory.lock().clone()
    }

    /// Link directories that running workers may still read from. If the memory is not about this master, old workers may
    /// read from any in the directory `all`.
    pub fn old_link_dirs(&self, tree: &ProcessTree, all: &Path) -> BTreeSet<PathBuf> {
        let memory = self.memory.lock();
        if memory.boot == process::boot_id() && memory.master == Some(tree.master) {
            return memory.link_dirs_of(tree);
        }
        // A master that the agent never reloaded has one generation of workers, with what was prepared at its start.
        let entries = tree.draining().next().and_then(|_| fs::read_dir(all).ok());
        entries
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .collect()
    }

    /// Records an edit before it is made. Also copies what the edit and the `prepare` after it overwrite: the former
    /// text of the file (to the path in `backup`) and the `.kong_env` at `prepared`.
    pub fn record_intent(
        &self,
        pending: PendingEdit,
        backup: Option<(&Path, &[u8])>,
        prepared: Option<&Path>,
    ) -> Result<(), Failure> {
        let unkept = prepared.and_then(|path| self.unkept(path));
        let backup = backup.map(|(path, bytes)| Replacement {
            step: "conf.backup",
            path,
            bytes,
        });
        let prepared = unkept.as_deref().map(|bytes| Replacement {
            step: KEEP,
            path: &self.prepared,
            bytes,
        });
        let beside: Vec<Replacement> = backup.into_iter().chain(prepared).collect();
        self.change_beside("kong.intend", &beside, |memory| {
            let known = memory.pending.get_or_insert_default();
            known.added.extend(pending.added);
            known.removed.extend(pending.removed);
            known.master = pending.master;
        })
    }

    /// Records a HUP with this configuration before it is sent.
    pub fn sending(
        &self,
        tree: &ProcessTree,
        before: Option<PathBuf>,
        link_dir: Option<PathBuf>,
        log: Vec<LogMark>,
        template: Option<&Path>,
    ) -> Result<(), Failure> {
        self.change("kong.sending", |memory| {
            memory.about(tree, before);
            memory.loads.push(Load {
                link_dir,
                sent: process::ticks_now(),
                proven: None,
            });
            if memory.loads.len() > MAX_LOADS {
                memory.loads.remove(0);
            }
            memory.log = log;
            memory.replaced = process::descendants(tree.master.pid).into_iter().collect();
            memory.template = template.map(Path::to_owned);
            memory.proof = None;
        })
    }

    /// Records where the logs end while Kong is down, so that the proof of its next start reads only newer lines.
    pub fn awaiting_start(&self, log: Vec<LogMark>) -> Result<(), Failure> {
        self.change("kong.awaiting-start", |memory| memory.start_log = log)
    }

    /// Records a restart of Kong before it begins.
    pub fn restarting(&self) -> Result<(), Failure> {
        self.change("kong.restarting", |memory| {
            let boot = process::boot_id();
            if memory.boot != boot {
                let pending = memory.pending.take();
                let migrating = memory.migrating;
                *memory = AdapterState {
                    boot,
                    pending,
                    migrating,
                    ..AdapterState::default()
                };
            }
            memory.restarting = true;
        })
    }

    /// Records that the running workers are proven to match `wanted`.
    pub fn proven(&self, tree: &ProcessTree, wanted: &WantedPlugins) -> Result<(), Failure> {
        let proof = Proof {
            wanted: wanted.clone(),
            workers: tree.serving().collect(),
        };
        let memory = self.memory();
        if memory.proof.as_ref() == Some(&proof) && memory.pending.is_none() && !memory.restarting {
            return Ok(());
        }
        self.change("kong.proven", |memory| {
            memory.about(tree, wanted.link_dir.clone());
            memory.proof = Some(proof);
            memory.restarting = false;
            memory.pending = None;
            if let Some(load) = memory
                .loads
                .last_mut()
                .filter(|l| l.link_dir == wanted.link_dir)
            {
                load.proven.get_or_insert_with(process::ticks_now);
            }
        })
    }

    /// Records that the edit in progress was undone before the running Kong changed.
    pub fn edit_rolled_back(&self) -> Result<(), Failure> {
        self.change("kong.taken-back", |memory| memory.pending = None)
    }

    /// Records that migrations are about to begin on this node, or that they are finished.
    pub fn migrating(&self, migrating: bool) -> Result<(), Failure> {
        self.change("kong.migrating", |memory| memory.migrating = migrating)
    }

    fn change(
        &self,
        step: &'static str,
        change: impl FnOnce(&mut AdapterState),
    ) -> Result<(), Failure> {
        self.change_beside(step, &[], change)
    }

    fn change_beside(
        &self,
        step: &'static str,
        beside: &[Replacement<'_>],
        change: impl FnOnce(&mut AdapterState),
    ) -> Result<(), Failure> {
        let mut memory = self.memory.lock();
        change(&mut memory);
        let bytes = serde_json::to_vec(&*memory).unwrap_or_default();
        let own = Replacement {
            step,
            path: &self.path,
            bytes: &bytes,
        };
        replace_all(&[&[own], beside].concat()).map_err(|error| not_written(&self.path, &error))
    }
}

fn not_written(path: &Path, error: &io::Error) -> Failure {
    let code = if error.kind() == io::ErrorKind::StorageFull {
        Code::DISK_FULL
    } else {
        Code::STATE_NOT_WRITTEN
    };
    Failure::new(
        code,
        format!("{} could not be written ({error})", path.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gateway::process::Worker;
    use kctl_shared::spec::ReleaseRef;

    fn tree(workers: &[(i32, u64, bool)]) -> ProcessTree {
        let worker = |&(pid, started, draining): &(i32, u64, bool)| Worker {
            id: ProcessId { pid, started },
            draining,
        };
        ProcessTree {
            master: ProcessId { pid: 1, started: 5 },
            rights: crate::rights::Rights::own(),
            stopped: false,
            workers: workers.iter().map(worker).collect(),
            starting: 0,
        }
    }

    #[test]
    fn old_workers_keep_every_link_dir_that_they_may_have_loaded() {
        let load = |n: u64, sent, proven| Load {
            link_dir: Some(format!("/g/{n}").into()),
            sent,
            proven,
        };
        let memory = AdapterState {
            loads: vec![
                load(1, 0, Some(0)),
                load(2, 100, Some(110)),
                load(3, 200, None),
                load(4, 300, Some(310)),
            ],
            ..AdapterState::default()
        };
        let of = |started| memory.link_dirs_of(&tree(&[(2, started, true)]));
        let names = |list: &[u64]| {
            list.iter()
                .map(|n| PathBuf::from(format!("/g/{n}")))
                .collect::<BTreeSet<_>>()
        };
        assert_eq!(of(50), names(&[1]));
        assert_eq!(of(105), names(&[1, 2]));
        assert_eq!(of(150), names(&[2]));
        assert_eq!(of(250), names(&[2, 3]));
        assert_eq!(of(400), names(&[4]));
    }

    #[test]
    fn a_proof_covers_only_the_workers_in_it() {
        let dir = tempfile::tempdir().unwrap();
        let record = AdapterStateFile::open(dir.path());
        let first = tree(&[(2, 50, false), (3, 50, false)]);
        let wanted = WantedPlugins::default();
        let pending = PendingEdit {
            added: BTreeSet::from(["a".into()]),
            ..PendingEdit::default()
        };
        record.record_intent(pending, None, None).unwrap();
        record
            .sending(&first, None, None, Vec::new(), None)
            .unwrap();
        record.proven(&first, &wanted).unwrap();
        let memory = AdapterStateFile::open(dir.path()).memory();
        assert_eq!(memory.pending, None);
        assert!(memory.covers(&wanted, &first));
        assert!(memory.covers(&wanted, &tree(&[(3, 50, false), (9, 10, true)])));
        assert!(!memory.covers(&wanted, &tree(&[(3, 51, false)])));
        assert!(!memory.covers(
            &WantedPlugins {
                link_dir: Some("/g/1".into()),
                ..wanted
            },
            &first
        ));
    }

    #[test]
    fn loaded_releases_are_known_until_the_next_reload() {
        let dir = tempfile::tempdir().unwrap();
        let record = AdapterStateFile::open(dir.path());
        let tree = tree(&[(2, 50, false)]);
        let plugin = PluginName::parse("hello").unwrap();
        let digest = Digest::of(b"1");
        let listed = [(plugin.clone(), ReleaseRef::new("1.0.0", digest))].into();
        let wanted = WantedPlugins {
            listed,
            ..WantedPlugins::default()
        };
        record.sending(&tree, None, None, Vec::new(), None).unwrap();
        record.proven(&tree, &wanted).unwrap();
        assert_eq!(record.memory().loaded(&plugin, None, &tree), Some(digest));
        assert_eq!(
            record
                .memory()
                .loaded(&plugin, Some(Path::new("/g/2")), &tree),
            None
        );
        record.sending(&tree, None, None, Vec::new(), None).unwrap();
        assert_eq!(record.memory().loaded(&plugin, None, &tree), None);
    }
}
