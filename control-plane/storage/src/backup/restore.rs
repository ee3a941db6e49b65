//! Creates a new cluster from a backup: fills an empty data directory as if the member had applied
//! the backup's state.
//!
//! The epoch tells a restored cluster from the former one; by default it is the time of the restore
//! in seconds. Members and agents of different epochs reject each other, so every member of the new
//! cluster must be restored from the same file with the same epoch.
//!
//! The new Raft log starts far after the end of the former one. Log positions identify the
//! permissions that nodes got to act, so no position may be used twice.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kctl_net::blob::Blob;
use kctl_net::file::directory;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::time::Timestamp;
use kctl_raft::seed;
use kctl_state::state::members::MemberAddress;
use kctl_state::state::{ClusterState, LogStamp, restore_from_backup};
use serde::Serialize;

use super::read::read;
use crate::artifacts::file_name;

/// Distance between the backup's last index and the start of the new log: more than the former
/// cluster can have written since the backup.
const INDEX_GAP: u64 = 1_000_000_000;

/// Configuration of the restored member.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    pub id: u64,
    pub data_dir: PathBuf,
    /// All members of the new cluster, including this one.
    pub members: BTreeMap<u64, MemberAddress>,
    /// Must be greater than the backup's epoch. `None`: the current time in seconds.
    pub epoch: Option<u64>,
}

#[derive(Clone, Debug, Serialize)]
pub struct RestoreSummary {
    pub data_dir: PathBuf,
    pub member: u64,
    pub epoch: u64,
    /// Epoch of the cluster that was backed up.
    pub former_epoch: u64,
    pub index: u64,
    pub members: Vec<u64>,
    /// Operations that were running and are now aborted.
    pub aborted: Vec<OperationId>,
}

/// Restores the backup in `file` into a new data directory.
///
/// # Errors
/// Those of [`read`]; `RESTORE_NOT_EMPTY`, `EPOCH_USED`, `RESTORE_FAILED`. An error leaves nothing
/// in the data directory.
pub fn restore(file: &Path, options: &RestoreOptions) -> Result<RestoreSummary, Fault> {
    let dir = &options.data_dir;
    let io_fault = |e: io::Error| restore_failed(dir, &e);
    ensure_empty(dir)?;

    let parent = directory(dir);
    fs::create_dir_all(parent).map_err(io_fault)?;
    // Write to a directory beside the final one and rename it, so that it appears complete or not
    // at all.
    let staging_dir = tempfile::Builder::new()
        .prefix(".kctl-restore-")
        .tempdir_in(parent)
        .map_err(io_fault)?;
    let artifacts = staging_dir.path().join("artifacts");
    fs::create_dir(&artifacts).map_err(io_fault)?;

    let backup = read(file, |digest, blob| {
        write_synced(&artifacts.join(file_name(digest, blob)), blob).map_err(io_fault)
    })?;

    let mut state = backup.state;
    let summary = convert_to_new_cluster(&mut state, backup.manifest.index, options)?;

    sync_dir(&artifacts).map_err(io_fault)?;
    // Write the member's Raft store, with this state at the new index.
    seed(
        staging_dir.path(),
        options.id,
        &options.members,
        summary.index,
        &state,
    )?;
    move_into_place(staging_dir, dir).map_err(io_fault)?;
    Ok(summary)
}

fn restore_failed(dir: &Path, error: &io::Error) -> Fault {
    Fault::at_path(Code::RESTORE_FAILED, dir, error).hint("check the directory and the disk")
}

fn ensure_empty(dir: &Path) -> Result<(), Fault> {
    if !dir.exists() {
        return Ok(());
    }
    let mut entries = fs::read_dir(dir).map_err(|e| restore_failed(dir, &e))?;
    if entries.next().is_none() {
        return Ok(());
    }
    let message = format!("{} is not empty", dir.display());
    Err(Fault::new(Code::RESTORE_NOT_EMPTY, message)
        .hint("restore into a new directory; kctl did not change this one"))
}

/// Gives the backup's state the new epoch and members, and aborts its running operations.
fn convert_to_new_cluster(
    state: &mut ClusterState,
    backup_index: u64,
    options: &RestoreOptions,
) -> Result<RestoreSummary, Fault> {
    let former_epoch = state.epoch;
    let epoch = choose_epoch(options.epoch, former_epoch)?;

    let index = backup_index + INDEX_GAP;
    // Do not use this machine's clock: every member of the new cluster must start with the same
    // state.
    let at = LogStamp {
        index,
        offset: 0,
        proposed_at: state.clock,
    };
    let aborted = restore_from_backup(state, at, epoch, &options.members, backup_index);

    Ok(RestoreSummary {
        data_dir: options.data_dir.clone(),
        member: options.id,
        epoch,
        former_epoch,
        index,
        members: options.members.keys().copied().collect(),
        aborted,
    })
}

/// Renames `staging_dir` to `dir`. Syncs the content before the rename, and the parent after it, so
/// that a crash cannot expose a partial restore.
fn move_into_place(staging_dir: tempfile::TempDir, dir: &Path) -> io::Result<()> {
    sync_dir(staging_dir.path())?;
    let path = staging_dir.keep();
    if let Err(e) = fs::rename(&path, dir) {
        drop(fs::remove_dir_all(&path));
        return Err(e);
    }
    sync_dir(directory(dir))
}

fn choose_epoch(requested: Option<u64>, former_epoch: u64) -> Result<u64, Fault> {
    let Timestamp(now_ms) = Timestamp::now();
    let now_seconds = now_ms / 1_000;
    let epoch = requested.unwrap_or_else(|| (former_epoch + 1).max(now_seconds));
    if epoch <= former_epoch {
        return Err(Fault::new(
            Code::EPOCH_USED,
            format!("epoch {epoch} is not greater than the backup's epoch {former_epoch}"),
        )
        .hint("omit --epoch, or use the epoch of the first restored member"));
    }
    Ok(epoch)
}

fn write_synced(path: &Path, blob: &Blob) -> io::Result<()> {
    let mut file = File::create(path)?;
    io::copy(&mut blob.reader(), &mut file)?;
    file.sync_all()
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
