//! Stores Raft's log and vote for openraft. Readers use a copy in memory; the [`writer`] writes
//! all changes to disk in order.

mod writer;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kctl_protocol::fault::Fault;
use openraft::entry::RaftEntry as _;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::type_config::alias;
use openraft::{EntryPayload, OptionalSend};
use parking_lot::RwLock;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{oneshot, watch};

use crate::disk::{Disk, DiskWrite, corrupt};
use crate::types::{Entry, LogId, TypeConfig, Vote, decode, encode};
use writer::{Request, WriteWaiter};

const ENTRY_PREFIX: &[u8] = b"e";
/// The common prefix of the three keys below.
const METADATA_PREFIX: &[u8] = b"m/";
const VOTE_KEY: &[u8] = b"m/vote";
const PURGED_KEY: &[u8] = b"m/purged";
const COMMITTED_KEY: &[u8] = b"m/committed";

/// How long the log must be idle before the commit index is written. An earlier write would delay
/// proposals.
const IDLE_TIME: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
struct InMemoryLog {
    entries: BTreeMap<u64, Entry>,
    vote: Option<Vote>,
    purged: Option<LogId>,
    committed: Option<LogId>,
}

#[derive(Clone, Debug)]
pub(super) struct LogStore {
    memory: Arc<RwLock<InMemoryLog>>,
    writer: UnboundedSender<Request>,
}

fn entry_key(index: u64) -> Vec<u8> {
    [ENTRY_PREFIX, &index.to_be_bytes()].concat()
}

impl LogStore {
    /// Reads the log from disk and checks that it is complete.
    ///
    /// # Errors
    /// `STORE_CORRUPT`.
    pub(super) fn open(path: &Path, disk: Arc<dyn Disk>) -> Result<Self, Fault> {
        let memory = load(&*disk).map_err(|e| corrupt(path, e))?;
        Ok(Self {
            memory: Arc::new(RwLock::new(memory)),
            writer: writer::start(disk)?,
        })
    }

    /// Detects a log that lost its records: sled may open a damaged file as an empty database.
    ///
    /// A member stores its vote for a term before it takes an entry or a snapshot of that term. If
    /// the vote is older than the `snapshot`, the member could vote twice in one term.
    ///
    /// # Errors
    /// `STORE_CORRUPT`.
    pub(super) fn check_vote_covers(
        &self,
        path: &Path,
        snapshot: Option<LogId>,
    ) -> Result<(), Fault> {
        let voted_term = self
            .memory
            .read()
            .vote
            .map_or(0, |vote| vote.leader_id.term);
        let snapshot_term = snapshot.map_or(0, |id| id.leader_id.term);
        if voted_term < snapshot_term {
            return Err(corrupt(path, "the log is older than the member's snapshot"));
        }
        Ok(())
    }

    /// Detects that the store in `state_dir` has lost its newest snapshot. No other record has the
    /// entries that the log purged behind it.
    ///
    /// # Errors
    /// `STORE_CORRUPT`.
    pub(super) fn check_snapshot_covers_purged(
        &self,
        state_dir: &Path,
        snapshot: Option<LogId>,
    ) -> Result<(), Fault> {
        if snapshot < self.memory.read().purged {
            return Err(corrupt(
                state_dir,
                "the snapshot ends before the log begins",
            ));
        }
        Ok(())
    }

    /// Index of the last stored entry; 0 if there is none, even if earlier ones were purged.
    pub(super) fn last_index(&self) -> u64 {
        self.memory
            .read()
            .entries
            .last_key_value()
            .map_or(0, |(index, _)| *index)
    }

    /// Whether the log still has an entry of a former format, or the `Migrate` command.
    pub(super) fn has_migrated_entries(&self) -> bool {
        self.memory.read().entries.values().any(|entry| {
            matches!(&entry.payload, EntryPayload::Normal(batch) if batch.concerns_migration())
        })
    }

    /// Whether this log never had an entry or a vote.
    pub(super) fn is_empty(&self) -> bool {
        let memory = self.memory.read();
        memory.entries.is_empty() && memory.vote.is_none() && memory.purged.is_none()
    }

    /// Writes the commit index whenever the log is idle. If the member then restarts without a
    /// quorum, it can still apply the committed entries and tell new nodes which plugins to load.
    pub(super) async fn flush_commit_index_when_idle(self, mut applied: watch::Receiver<u64>) {
        while applied.changed().await.is_ok() {
            // Wait until nothing was applied for a while.
            while let Ok(Ok(())) = tokio::time::timeout(IDLE_TIME, applied.changed()).await {}
            // The commit index is queued already. An empty write flushes it.
            if self.write_durably(Vec::new()).await.is_err() {
                return;
            }
        }
    }

    fn submit(&self, changes: Vec<DiskWrite>, waiter: WriteWaiter) -> io::Result<()> {
        self.writer
            .send((changes, waiter))
            .map_err(|_| io::Error::other("the log writer has ended"))
    }

    async fn write_durably(&self, changes: Vec<DiskWrite>) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        self.submit(changes, WriteWaiter::Answer(tx))?;
        rx.await
            .map_err(|_| io::Error::other("the log writer has ended"))
    }
}

/// Records of an empty log that starts after `purged`.
pub(super) fn initial_records(purged: LogId, vote: Vote) -> io::Result<Vec<DiskWrite>> {
    let purged = DiskWrite::Put(PURGED_KEY.to_vec(), encode(&purged)?);
    Ok(vec![
        purged,
        DiskWrite::Put(VOTE_KEY.to_vec(), encode(&vote)?),
    ])
}

fn load(disk: &dyn Disk) -> io::Result<InMemoryLog> {
    let mut memory = InMemoryLog::default();
    for (key, value) in disk.scan(METADATA_PREFIX)? {
        match key.as_slice() {
            VOTE_KEY => memory.vote = Some(decode(&value)?),
            PURGED_KEY => memory.purged = Some(decode(&value)?),
            COMMITTED_KEY => memory.committed = Some(decode(&value)?),
            _ => return Err(io::Error::other("it has a record of an unknown kind")),
        }
    }

    // The entries must follow the purged ones without a gap.
    let mut expected_index = memory.purged.as_ref().map(|id| id.index + 1);
    for (key, value) in disk.scan(ENTRY_PREFIX)? {
        let entry: Entry = decode(&value)?;
        let index = entry.index();
        let follows_gap = expected_index.is_some_and(|expected| expected != index);
        if key != entry_key(index) || follows_gap {
            return Err(io::Error::other(format!(
                "entries are missing in the log before entry {index}"
            )));
        }
        expected_index = Some(index + 1);
        memory.entries.insert(index, entry);
    }
    Ok(memory)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        Ok(self
            .memory
            .read()
            .entries
            .range(range)
            .map(|(_, e)| e.clone())
            .collect())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.memory.read().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let memory = self.memory.read();
        let last = memory
            .entries
            .values()
            .next_back()
            .map(openraft::entry::RaftEntry::log_id);
        Ok(LogState {
            last_purged_log_id: memory.purged,
            last_log_id: last.or(memory.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &alias::VoteOf<TypeConfig>) -> Result<(), io::Error> {
        self.memory.write().vote = Some(*vote);
        self.write_durably(vec![DiskWrite::Put(VOTE_KEY.to_vec(), encode(vote)?)])
            .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.memory.write().committed = committed;
        let Some(committed) = committed else {
            return Ok(());
        };
        // Raft is safe without a durable commit index, so it is batched with the next durable
        // write; see also `flush_commit_index_when_idle`.
        let change = DiskWrite::Put(COMMITTED_KEY.to_vec(), encode(&committed)?);
        self.submit(vec![change], WriteWaiter::Nobody)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.memory.read().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut changes = Vec::with_capacity(entries.len());
        for entry in &entries {
            changes.push(DiskWrite::Put(entry_key(entry.index()), encode(entry)?));
        }
        self.memory
            .write()
            .entries
            .extend(entries.into_iter().map(|e| (e.index(), e)));
        self.submit(changes, WriteWaiter::Flushed(callback))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = last.map_or(0, |id| id.index + 1);
        let removed = self.memory.write().entries.split_off(&from);
        // Delete from the end, so that a partial deletion leaves no gap.
        let keys = removed.into_keys().rev().map(entry_key);
        self.write_durably(keys.map(DiskWrite::Delete).collect())
            .await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let removed = {
            let mut memory = self.memory.write();
            let kept = memory.entries.split_off(&(upto.index + 1));
            memory.purged = Some(upto);
            std::mem::replace(&mut memory.entries, kept)
        };
        let mut changes = vec![DiskWrite::Put(PURGED_KEY.to_vec(), encode(&upto)?)];
        changes.extend(removed.into_keys().map(entry_key).map(DiskWrite::Delete));
        self.write_durably(changes).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::disk::KeyValue;

    /// Records the number of changes in each write.
    #[derive(Default)]
    struct CountingDisk(Mutex<Vec<usize>>);

    impl Disk for CountingDisk {
        fn write(&self, changes: Vec<DiskWrite>) -> io::Result<()> {
            self.0.lock().unwrap().push(changes.len());
            Ok(())
        }
        fn scan(&self, _: &[u8]) -> io::Result<Vec<KeyValue>> {
            Ok(Vec::new())
        }
    }

    #[tokio::test]
    async fn writes_without_a_waiting_caller_are_batched() {
        let disk = Arc::new(CountingDisk::default());
        let mut log = LogStore::open(Path::new("/"), disk.clone()).unwrap();
        let vote = Vote::new(1, 1);
        for index in 1..4 {
            log.save_committed(Some(LogId::new(vote.leader_id, index)))
                .await
                .unwrap();
        }
        log.save_vote(&vote).await.unwrap();
        // One write has the three commit indexes and the vote.
        assert_eq!(*disk.0.lock().unwrap(), [4]);
    }
}
