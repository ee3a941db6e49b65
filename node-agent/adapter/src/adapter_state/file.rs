//! Keeps [`AdapterState`] in `kong.json`, so that the agent can resume a change after a crash.
//!
//! A change calls `record_intent` before it edits kong.conf, `record_reload` before it signals
//! nginx, and `record_proof` once it has verified the new workers. Each write has a name, such as
//! `kong.sending`, by which tests inject faults.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use kctl_host::durable::{Replacement, replace, replace_all};
use kctl_host::{disk, guarded};
use kctl_kong::logs::error_log::LogMark;
use kctl_kong::process::{self, ProcessTree};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;
use parking_lot::Mutex;

use super::{AdapterState, IncompleteReturn, Load, PendingEdit, Proof};
use kctl_protocol::name::PluginName;

const FILE_NAME: &str = "kong.json";
/// Number of reloads that are remembered. Older ones have no workers left in practice.
const MAX_LOADS: usize = 64;
/// The name of the write that copies `.kong_env`.
const KEEP_PREPARED_STEP: &str = "kong.keep-armed";

/// [`AdapterState`] in a file that is replaced as a whole.
#[derive(Debug)]
pub struct AdapterStateFile {
    path: PathBuf,
    /// The path of the agent's copy of `.kong_env`, the settings that `kong prepare` has rendered.
    pub prepared_copy: PathBuf,
    state: Mutex<AdapterState>,
}

impl AdapterStateFile {
    /// Reads the record. Starts an empty one if it cannot be read.
    pub fn open(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE_NAME);
        let state = guarded::read(&path)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default();
        Self {
            path,
            prepared_copy: state_dir.join("kong_env"),
            state: Mutex::new(state),
        }
    }

    /// Copies `kong.json` between the state directories of two agents of the same Kong. The second
    /// agent then needs no reload for its first proof.
    pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
        match guarded::read(from.join(FILE_NAME)) {
            Ok(bytes) => replace("kong.intend", &to.join(FILE_NAME), &bytes),
            // Without the file, the second agent only reloads once more than needed.
            Err(_) => Ok(()),
        }
    }

    /// Keeps a copy of `.kong_env`, which is deleted and written anew by every `prepare`.
    pub fn keep_prepared(&self, path: &Path) -> Result<(), Failure> {
        let Some(bytes) = self.read_if_not_copied(path) else {
            return Ok(());
        };
        replace(KEEP_PREPARED_STEP, &self.prepared_copy, &bytes)
            .map_err(|error| not_written(&self.prepared_copy, &error))
    }

    /// The content of `.kong_env`, unless it is empty or already copied.
    fn read_if_not_copied(&self, path: &Path) -> Option<Vec<u8>> {
        let bytes = guarded::read(path).ok().filter(|bytes| !bytes.is_empty())?;
        let is_copied = guarded::read(&self.prepared_copy).is_ok_and(|copy| copy == bytes);
        if is_copied { None } else { Some(bytes) }
    }

    pub fn snapshot(&self) -> AdapterState {
        self.state.lock().clone()
    }

    /// The link directories in `links_root` that workers of earlier reloads may still read from.
    /// Each has links to the releases of one change. The current one may be among them.
    pub fn old_link_dirs(&self, tree: &ProcessTree, links_root: &Path) -> BTreeSet<PathBuf> {
        let state = self.state.lock();
        // After a reboot, another process may have the same id.
        let knows_master = state.boot == process::boot_id() && state.master == Some(tree.master);
        if knows_master {
            return state.link_dirs_of(tree);
        }
        // Without workers of an earlier reload, no old link directory is in use.
        if tree.draining().next().is_none() {
            return BTreeSet::new();
        }
        // This master's reloads were not recorded, so its old workers may use any directory.
        let Ok(entries) = fs::read_dir(links_root) else {
            return BTreeSet::new();
        };
        entries.flatten().map(|entry| entry.path()).collect()
    }

    /// Records an edit of kong.conf before it is made, and saves the two files that will be
    /// overwritten:
    ///
    /// - `backup` is the path for a copy of kong.conf, and its text before the edit.
    /// - `kong_env` is the path of Kong's `.kong_env`.
    pub fn record_intent(
        &self,
        pending: PendingEdit,
        backup: Option<(&Path, &[u8])>,
        kong_env: Option<&Path>,
    ) -> Result<(), Failure> {
        let kong_env_bytes = kong_env.and_then(|path| self.read_if_not_copied(path));
        let backup = backup.map(|(path, bytes)| Replacement {
            step: "conf.backup",
            path,
            bytes,
        });
        let kong_env_copy = kong_env_bytes.as_deref().map(|bytes| Replacement {
            step: KEEP_PREPARED_STEP,
            path: &self.prepared_copy,
            bytes,
        });
        let other_files: Vec<Replacement> = backup.into_iter().chain(kong_env_copy).collect();
        self.update_with_files("kong.intend", &other_files, |state| {
            // An earlier edit may still be unproven, so add to it instead of replacing it.
            let edit = state.pending.get_or_insert_default();
            edit.added.extend(pending.added);
            edit.removed.extend(pending.removed);
            edit.master = pending.master;
        })
    }

    /// Records a HUP before it is sent, and forgets the last proof. The reload takes Kong from the
    /// link directory `before` to `link_dir`. `log` marks where the error logs end now.
    pub fn record_reload(
        &self,
        tree: &ProcessTree,
        before: Option<PathBuf>,
        link_dir: Option<PathBuf>,
        log: Vec<LogMark>,
        template: Option<&Path>,
    ) -> Result<(), Failure> {
        self.update("kong.sending", |state| {
            state.reset_if_new_master(tree, before);
            state.loads.push(Load {
                link_dir,
                sent: process::ticks_now(),
                proven: None,
            });
            if state.loads.len() > MAX_LOADS {
                state.loads.remove(0);
            }
            state.log = log;
            // The proof ignores the errors that these old processes log.
            state.replaced = process::descendants(tree.master.pid).into_iter().collect();
            state.template = template.map(Path::to_owned);
            state.proof = None;
        })
    }

    /// Records where the logs end while Kong is down, so that the proof of its next start reads
    /// only newer lines.
    pub fn record_log_ends(&self, log: Vec<LogMark>) -> Result<(), Failure> {
        self.update("kong.awaiting-start", |state| state.start_log = log)
    }

    /// Records a restart of Kong before it begins.
    pub fn record_restart(&self) -> Result<(), Failure> {
        self.update("kong.restarting", |state| {
            let boot = process::boot_id();
            // After a reboot, keep only what outlives processes.
            if state.boot != boot {
                let pending = state.pending.take();
                let migrating = state.migrating;
                *state = AdapterState {
                    boot,
                    pending,
                    migrating,
                    ..AdapterState::default()
                };
            }
            state.restarting = true;
        })
    }

    /// Records that the running workers are proven to match `wanted`.
    pub fn record_proof(&self, tree: &ProcessTree, wanted: &WantedPlugins) -> Result<(), Failure> {
        let proof = Proof {
            wanted: wanted.clone(),
            workers: tree.serving().collect(),
        };
        let state = self.snapshot();
        let is_recorded =
            state.proof.as_ref() == Some(&proof) && state.pending.is_none() && !state.restarting;
        if is_recorded {
            return Ok(());
        }

        self.update("kong.proven", |state| {
            state.reset_if_new_master(tree, wanted.link_dir.clone());
            state.proof = Some(proof);
            state.restarting = false;
            state.pending = None;
            // The latest reload keeps the time of its first proof.
            if let Some(load) = state.loads.last_mut()
                && load.link_dir == wanted.link_dir
            {
                load.proven.get_or_insert_with(process::ticks_now);
            }
        })
    }

    /// Records that the edit in progress was undone before the running Kong changed.
    pub fn clear_pending_edit(&self) -> Result<(), Failure> {
        self.update("kong.taken-back", |state| state.pending = None)
    }

    /// Records what the plugin's return to a former release has left open; `None` for nothing.
    pub fn record_return(
        &self,
        plugin: &PluginName,
        incomplete: Option<IncompleteReturn>,
    ) -> Result<(), Failure> {
        if self.snapshot().incomplete_returns.get(plugin) == incomplete.as_ref() {
            return Ok(());
        }
        self.update("kong.returned", |state| {
            let returns = &mut state.incomplete_returns;
            returns.remove(plugin);
            returns.extend(incomplete.map(|incomplete| (plugin.clone(), incomplete)));
        })
    }

    /// Records that migrations are about to begin on this node, or that they are finished.
    pub fn set_migrating(&self, migrating: bool) -> Result<(), Failure> {
        self.update("kong.migrating", |state| state.migrating = migrating)
    }

    fn update(
        &self,
        step: &'static str,
        update: impl FnOnce(&mut AdapterState),
    ) -> Result<(), Failure> {
        self.update_with_files(step, &[], update)
    }

    /// Changes the state, and writes it together with the files in `other_files`.
    fn update_with_files(
        &self,
        step: &'static str,
        other_files: &[Replacement<'_>],
        update: impl FnOnce(&mut AdapterState),
    ) -> Result<(), Failure> {
        let mut state = self.state.lock();
        update(&mut state);
        let bytes = serde_json::to_vec(&*state).unwrap_or_default();
        let state_file = Replacement {
            step,
            path: &self.path,
            bytes: &bytes,
        };
        replace_all(&[&[state_file], other_files].concat())
            .map_err(|error| not_written(&self.path, &error))
    }
}

fn not_written(path: &Path, error: &io::Error) -> Failure {
    let code = if disk::is_full(error) {
        Code::DISK_FULL
    } else {
        Code::STATE_NOT_WRITTEN
    };
    Failure::new(
        code,
        format!("{} could not be written ({error})", path.display()),
    )
}
