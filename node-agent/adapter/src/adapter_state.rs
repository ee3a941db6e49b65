//! What the Kong adapter remembers over a restart of the agent, in the file `kong.json`.
//!
//! A change records three things, in this order:
//!
//! 1. A [`PendingEdit`], before kong.conf is edited.
//! 2. A [`Load`], before nginx's master gets the signal (HUP) to reload.
//! 3. A [`Proof`], once the new workers are verified to run the wanted plugins.
//!
//! Each configuration loads its plugins from a *link directory* of its own, which has a link to
//! each release. The times of the loads tell which of these directories old workers may still read
//! from.
//!
//! Losing the file is safe: the adapter then observes Kong again, reloads once more than needed, or
//! keeps a link directory longer. Most fields describe one nginx master process, and are reset when
//! another master runs. A `tree` is the running master with its workers.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kctl_kong::logs::error_log::{ErrorLog, LogMark};
use kctl_kong::process::{self, ProcessId, ProcessTree};
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_reconcile::wanted::WantedPlugins;
use serde::{Deserialize, Serialize};

pub use self::file::AdapterStateFile;

/// The time recorded for the configuration that a master already had when the agent found it.
const BEFORE_ANY_RELOAD: u64 = 0;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AdapterState {
    /// The kernel's boot id. Process ids and ticks mean nothing in another boot.
    boot: String,
    master: Option<ProcessId>,
    /// The reloads of this master, oldest first. The first entry is what it had when the agent
    /// found it.
    loads: Vec<Load>,
    /// The latest proof.
    pub proof: Option<Proof>,
    /// Where the error logs ended before the latest reload.
    log: Vec<LogMark>,
    /// The processes that the latest reload replaces. They log errors of their own configuration
    /// until they end.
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
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub incomplete_returns: BTreeMap<PluginName, IncompleteReturn>,
}

/// Kong has gone back to `release`, but still has something of a later one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IncompleteReturn {
    pub release: Digest,
    pub message: String,
    /// When a Kong without a database had last stored a configuration.
    pub config_written_at: Option<SystemTime>,
}

/// A configuration that was sent to the master with a HUP.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Load {
    #[serde(rename = "generation")]
    link_dir: Option<PathBuf>,
    /// When the HUP was sent, in clock ticks since boot, or [`BEFORE_ANY_RELOAD`].
    sent: u64,
    /// When the result was proven, in the same unit.
    proven: Option<u64>,
}

/// The workers that were verified to run `wanted`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Proof {
    pub wanted: WantedPlugins,
    pub workers: BTreeSet<ProcessId>,
}

/// Names that an edit by the agent added to kong.conf's list of plugins, or removed from it.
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
    pub fn unloads_a_release(&self, wanted: &WantedPlugins) -> bool {
        let mut running = self.proof.iter().flat_map(|proof| &proof.wanted.listed);
        running.any(|(plugin, release)| wanted.listed.get(plugin) != Some(release))
    }

    /// The names that the edit in progress added or removed.
    pub fn unproven_names(&self) -> BTreeSet<String> {
        self.pending
            .as_ref()
            .map(|edit| &edit.added | &edit.removed)
            .unwrap_or_default()
    }

    /// Resets the state if `tree` has another master than the recorded one. Keeps the pending edit
    /// and the migrations, because files and the database outlive processes.
    fn reset_if_new_master(&mut self, tree: &ProcessTree, initial_link_dir: Option<PathBuf>) {
        let boot = process::boot_id();
        if self.boot != boot || self.master != Some(tree.master) {
            let loads = vec![Load {
                link_dir: initial_link_dir,
                sent: BEFORE_ANY_RELOAD,
                proven: Some(BEFORE_ANY_RELOAD),
            }];
            // After a restart by the agent, the new master has the same template.
            let template = if self.restarting {
                self.template.take()
            } else {
                None
            };
            *self = Self {
                boot,
                master: Some(tree.master),
                loads,
                pending: self.pending.take(),
                migrating: self.migrating,
                template,
                ..Self::default()
            };
        }
    }

    /// Whether Kong is down because a restart by the agent did not finish. Only valid while no Kong
    /// runs.
    pub fn stopped_by_us(&self) -> bool {
        self.restarting && self.boot == process::boot_id()
    }

    /// When the agent last sent this master a HUP, in ticks since boot.
    pub fn last_reload_ticks(&self, tree: &ProcessTree) -> Option<u64> {
        if self.master != Some(tree.master) {
            return None;
        }
        match self.loads.last()?.sent {
            BEFORE_ANY_RELOAD => None,
            sent => Some(sent),
        }
    }

    /// The error log since this master's latest reload. For a master that is not recorded yet, the
    /// log since the agent changed kong.conf for its start.
    pub fn log_of(&self, tree: &ProcessTree) -> ErrorLog {
        if self.master == Some(tree.master) {
            ErrorLog::from_marks(&self.log).ignoring(self.replaced.clone())
        } else {
            ErrorLog::from_marks(&self.start_log)
        }
    }

    /// The template of the last reload or restart, unless others have started Kong since. `tree`
    /// is `None` while Kong is down.
    pub fn template(self, tree: Option<&ProcessTree>) -> Option<PathBuf> {
        let has_new_master = tree.is_some_and(|tree| self.master != Some(tree.master));
        if has_new_master && !self.restarting {
            return None;
        }
        self.template
    }

    /// Whether all workers that take new connections were proven to match `wanted`.
    pub fn covers(&self, wanted: &WantedPlugins, tree: &ProcessTree) -> bool {
        self.proof_of(tree)
            .is_some_and(|proof| proof.wanted == *wanted)
    }

    /// The release of a plugin that this master was last proven to have loaded from `link_dir`.
    /// Workers that replaced dead ones since then have loaded the same.
    pub fn loaded_release(
        &self,
        plugin: &PluginName,
        link_dir: Option<&Path>,
        tree: &ProcessTree,
    ) -> Option<Digest> {
        let proven = &self.proof.as_ref()?.wanted;
        if self.master != Some(tree.master) || proven.link_dir.as_deref() != link_dir {
            return None;
        }
        proven.listed.get(plugin).map(|release| release.digest)
    }

    /// The last proof, if it covers all workers that take new connections.
    pub fn proof_of(&self, tree: &ProcessTree) -> Option<&Proof> {
        if self.master != Some(tree.master) {
            return None;
        }
        let proof = self.proof.as_ref()?;
        tree.serving()
            .all(|worker| proof.workers.contains(&worker))
            .then_some(proof)
    }

    /// The link directories that the workers of `tree` may have loaded.
    fn link_dirs_of(&self, tree: &ProcessTree) -> BTreeSet<PathBuf> {
        let mut link_dirs = BTreeSet::new();
        for worker in &tree.workers {
            match &self.proof {
                Some(proof) if proof.workers.contains(&worker.id) => {
                    link_dirs.extend(proof.wanted.link_dir.clone());
                }
                _ => link_dirs.extend(self.possible_link_dirs_at(worker.id.started)),
            }
        }
        link_dirs
    }

    /// The link directories that a worker may have loaded if it started at the tick `started`: the
    /// last one that was proven by then, and those of the reloads between that proof and the start.
    /// The master may have accepted or rejected each of these reloads.
    fn possible_link_dirs_at(&self, started: u64) -> Vec<PathBuf> {
        let last_proven = self
            .loads
            .iter()
            .rposition(|load| load.proven.is_some_and(|at| at <= started))
            .unwrap_or(0);
        self.loads
            .iter()
            .skip(last_proven)
            .take_while(|load| load.sent <= started)
            .filter_map(|load| load.link_dir.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use kctl_kong::process::Worker;
    use kctl_protocol::spec::ReleaseRef;

    use super::*;

    fn serving(pid: i32, started: u64) -> Worker {
        Worker {
            id: ProcessId { pid, started },
            draining: false,
        }
    }

    fn draining(pid: i32, started: u64) -> Worker {
        Worker {
            draining: true,
            ..serving(pid, started)
        }
    }

    /// A master with these workers.
    fn tree(workers: &[Worker]) -> ProcessTree {
        ProcessTree {
            master: ProcessId { pid: 1, started: 5 },
            rights: kctl_host::rights::Rights::own(),
            stopped: false,
            workers: workers.to_vec(),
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
        // Four link directories, each with the ticks of its HUP and its proof. The third failed.
        let state = AdapterState {
            loads: vec![
                load(1, 0, Some(0)),
                load(2, 100, Some(110)),
                load(3, 200, None),
                load(4, 300, Some(310)),
            ],
            ..AdapterState::default()
        };
        let for_worker_started_at = |started| state.link_dirs_of(&tree(&[draining(2, started)]));
        let link_dirs = |list: &[u64]| {
            list.iter()
                .map(|n| PathBuf::from(format!("/g/{n}")))
                .collect::<BTreeSet<_>>()
        };
        // A worker that started after an unproven HUP may have the old or the new directory.
        assert_eq!(for_worker_started_at(50), link_dirs(&[1]));
        assert_eq!(for_worker_started_at(105), link_dirs(&[1, 2]));
        assert_eq!(for_worker_started_at(150), link_dirs(&[2]));
        assert_eq!(for_worker_started_at(250), link_dirs(&[2, 3]));
        assert_eq!(for_worker_started_at(400), link_dirs(&[4]));
    }

    #[test]
    fn a_proof_covers_only_the_workers_in_it() {
        let dir = tempfile::tempdir().unwrap();
        let record = AdapterStateFile::open(dir.path());
        let first = tree(&[serving(2, 50), serving(3, 50)]);
        let wanted = WantedPlugins::default();
        let pending = PendingEdit {
            added: BTreeSet::from(["a".into()]),
            ..PendingEdit::default()
        };
        record.record_intent(pending, None, None).unwrap();
        record
            .record_reload(&first, None, None, Vec::new(), None)
            .unwrap();
        record.record_proof(&first, &wanted).unwrap();

        let state = AdapterStateFile::open(dir.path()).snapshot();
        assert_eq!(state.pending, None);
        assert!(state.covers(&wanted, &first));
        // A draining worker does not matter, but a new process with a known pid does.
        assert!(state.covers(&wanted, &tree(&[serving(3, 50), draining(9, 10)])));
        assert!(!state.covers(&wanted, &tree(&[serving(3, 51)])));
        assert!(!state.covers(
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
        let tree = tree(&[serving(2, 50)]);
        let plugin = PluginName::parse("hello").unwrap();
        let digest = Digest::of(b"1");
        let listed = [(plugin.clone(), ReleaseRef::new("1.0.0", digest))].into();
        let wanted = WantedPlugins {
            listed,
            ..WantedPlugins::default()
        };
        record
            .record_reload(&tree, None, None, Vec::new(), None)
            .unwrap();
        record.record_proof(&tree, &wanted).unwrap();
        assert_eq!(
            record.snapshot().loaded_release(&plugin, None, &tree),
            Some(digest)
        );
        assert_eq!(
            record
                .snapshot()
                .loaded_release(&plugin, Some(Path::new("/g/2")), &tree),
            None
        );
        record
            .record_reload(&tree, None, None, Vec::new(), None)
            .unwrap();
        assert_eq!(record.snapshot().loaded_release(&plugin, None, &tree), None);
    }
}
