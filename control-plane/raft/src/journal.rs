//! The log's disk: a journal in front of sled. A write that a caller waits for costs one write and
//! one fdatasync.
//!
//! sled alone is slower: it hands each flush to another thread, waits for the disk, and grows its
//! file, so that the following fdatasync also writes the file system's metadata. The journal is a
//! file of fixed size that was filled once, so records only overwrite existing bytes. It has two
//! halves. When one is full, records go to the other one, and a thread writes the net result of the
//! full half to sled in one durable write. A record that was put and deleted meanwhile never
//! reaches sled.
//!
//! The halves are reused. The records of one use are a *pass*; passes are numbered consecutively.
//! A checkpoint writes a pass to sled. sled also stores the number of the oldest pass that it
//! lacks: the checkpoint of pass 7 sets it to 8, in the same write. A start then replays passes 8
//! and 9, one from each half, and ignores all other records. [`format`] has the bytes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use kctl_protocol::fault::Fault;
use kctl_protocol::mutant::Mutant;
use parking_lot::Mutex;

use crate::disk::{Disk, DiskWrite, KeyValue, SledDisk, corrupt};
use checkpointer::Checkpointer;

mod checkpointer;
mod format;

/// Bytes of each half: room for thousands of entries with one small command each. Both are read in
/// full when a member starts.
const HALF_BYTES: usize = 4 << 20;
/// Key under which sled stores the number of the oldest pass that it lacks.
const PASS_KEY: &[u8] = b"m/journal";

/// The net result of records; `None`: deleted.
type NetChanges = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

pub struct Journal {
    sled: Arc<SledDisk>,
    file: File,
    half_bytes: usize,
    head: Mutex<JournalHead>,
    /// Writes the previous pass to sled.
    checkpointer: Mutex<Checkpointer>,
}

/// Where the next record goes, and what the current pass has changed so far.
#[derive(Default)]
struct JournalHead {
    pass: u64,
    is_in_second_half: bool,
    /// Offset of the next record in its half.
    end: usize,
    /// Number of the next record; continues across passes.
    number: u32,
    net_changes: NetChanges,
}

impl JournalHead {
    /// Where the next record goes in the file.
    fn file_offset(&self, half_bytes: usize) -> usize {
        if self.is_in_second_half {
            half_bytes + self.end
        } else {
            self.end
        }
    }

    fn apply(&mut self, changes: Vec<DiskWrite>) {
        self.net_changes
            .extend(changes.into_iter().map(|change| match change {
                DiskWrite::Put(key, value) => (key, Some(value)),
                DiskWrite::Delete(key) => (key, None),
            }));
    }

    /// Starts the next pass in the other half. Returns the checkpoint of the pass that ends.
    fn start_next_pass(&mut self) -> Vec<DiskWrite> {
        let mut checkpoint: Vec<_> = std::mem::take(&mut self.net_changes)
            .into_iter()
            .map(|(key, value)| match value {
                Some(value) => DiskWrite::Put(key, value),
                None => DiskWrite::Delete(key),
            })
            .collect();
        self.pass = self.pass.wrapping_add(1);
        self.is_in_second_half = !self.is_in_second_half;
        self.end = 0;
        checkpoint.push(DiskWrite::Put(
            PASS_KEY.to_vec(),
            self.pass.to_be_bytes().to_vec(),
        ));
        checkpoint
    }
}

impl Journal {
    /// # Errors
    /// As [`SledDisk::open`].
    pub fn open(path: &Path) -> Result<Self, Fault> {
        Self::open_with_half_size(path, HALF_BYTES)
    }

    fn open_with_half_size(path: &Path, half_bytes: usize) -> Result<Self, Fault> {
        let sled = Arc::new(SledDisk::open(path)?);
        let to_fault = |e: io::Error| corrupt(path, e);
        let file_path = path.join("journal");

        let (file, head) = if let Some(pass) = read_oldest_missing_pass(&sled, path)? {
            replay(&file_path, half_bytes, pass).map_err(to_fault)?
        } else {
            // The store is new, or was just restored. Any first number will do.
            let head = JournalHead {
                pass: rand::random(),
                ..JournalHead::default()
            };
            let file = create(&file_path, path, 2 * half_bytes).map_err(to_fault)?;
            (file, head)
        };

        let checkpointer = Checkpointer::start(sled.clone()).map_err(to_fault)?;
        let journal = Self {
            sled,
            file,
            half_bytes,
            head: Mutex::new(head),
            checkpointer: Mutex::new(checkpointer),
        };

        // Move the replayed records to sled, which frees both halves and starts a new pass.
        journal
            .checkpoint(&mut journal.head.lock())
            .map_err(to_fault)?;
        Ok(journal)
    }

    /// Writes everything to sled and waits for it.
    fn checkpoint(&self, head: &mut JournalHead) -> io::Result<()> {
        self.checkpointer.lock().wait_until_idle()?;
        self.sled.write(head.start_next_pass())
    }

    /// Like [`Self::checkpoint`], but in the background. It first waits until the half for the next
    /// records is free.
    fn checkpoint_in_background(&self, head: &mut JournalHead) -> io::Result<()> {
        self.checkpointer.lock().wait_until_idle()?;
        self.checkpointer.lock().begin(head.start_next_pass())
    }
}

impl Disk for Journal {
    fn write(&self, changes: Vec<DiskWrite>) -> io::Result<()> {
        let head = &mut *self.head.lock();
        let mut record = format::encode(&changes);
        // A record that fits into no half goes straight to sled.
        if record.len() > self.half_bytes {
            head.apply(changes);
            return self.checkpoint(head);
        }
        if head.end + record.len() > self.half_bytes {
            self.checkpoint_in_background(head)?;
        }

        format::fill_header(&mut record, head.pass, head.number);
        self.file
            .write_all_at(&record, head.file_offset(self.half_bytes) as u64)?;
        head.number = head.number.wrapping_add(1);
        head.end = (head.end + record.len()).next_multiple_of(format::ALIGNMENT);
        head.apply(changes);

        // The mutant is a bug that tests plant, to prove that they detect lost writes.
        if Mutant::NoFdatasync.is_planted() {
            Ok(())
        } else {
            self.file.sync_data()
        }
    }

    fn scan(&self, prefix: &[u8]) -> io::Result<Vec<KeyValue>> {
        // Only sled can be searched, so it must first have everything.
        let mut head = self.head.lock();
        if head.net_changes.is_empty() {
            self.checkpointer.lock().wait_until_idle()?;
        } else {
            self.checkpoint(&mut head)?;
        }
        let mut records = self.sled.scan(prefix)?;
        records.retain(|(key, _)| key != PASS_KEY);
        Ok(records)
    }
}

/// The number of the oldest pass that sled lacks; `None` if the store has never had a journal.
fn read_oldest_missing_pass(sled: &SledDisk, path: &Path) -> Result<Option<u64>, Fault> {
    let records = sled.scan(PASS_KEY).map_err(|error| corrupt(path, error))?;
    let Some((_key, value)) = records.into_iter().next() else {
        return Ok(None);
    };
    let bytes = value
        .try_into()
        .map_err(|_| corrupt(path, "the journal's pass is not a number"))?;
    Ok(Some(u64::from_be_bytes(bytes)))
}

/// Opens an existing journal. The returned head has the changes of `pass` and of the next pass.
fn replay(file_path: &Path, half_bytes: usize, pass: u64) -> io::Result<(File, JournalHead)> {
    let file = File::options().read(true).write(true).open(file_path)?;
    let mut bytes = vec![0; 2 * half_bytes];
    file.read_exact_at(&mut bytes, 0)?;

    let mut head = JournalHead::default();
    let (first, second) = bytes.split_at(half_bytes);
    for changes in format::read_passes([first, second], pass)? {
        head.apply(changes);
    }
    // The file may hold records of both passes, so neither number may be used again. The head is
    // at the later one, and the caller's checkpoint starts the pass after it.
    head.pass = pass.wrapping_add(1);
    Ok((file, head))
}

/// Creates the file and fills it, so that later writes need no new space on the disk.
fn create(file_path: &Path, dir: &Path, size: usize) -> io::Result<File> {
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(file_path)?;
    file.write_all_at(&vec![0; size], 0)?;
    file.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use kctl_protocol::codes::Code;

    use super::format::HEADER_BYTES;
    use super::*;

    fn put(n: u32) -> DiskWrite {
        DiskWrite::Put(n.to_be_bytes().to_vec(), vec![7; 100 + n as usize % 50])
    }

    fn open_small(path: &Path) -> Journal {
        Journal::open_with_half_size(path, 16 << 10).unwrap()
    }

    /// Where the next record goes.
    fn next_offset(journal: &Journal) -> usize {
        journal.head.lock().file_offset(journal.half_bytes)
    }

    fn current_half(journal: &Journal) -> usize {
        next_offset(journal) / journal.half_bytes
    }

    fn flip_byte(dir: &Path, at: usize) {
        let file = File::options()
            .read(true)
            .write(true)
            .open(dir.join("journal"))
            .unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, at as u64).unwrap();
        file.write_all_at(&[!byte[0]], at as u64).unwrap();
    }

    fn keys(journal: &Journal) -> Vec<u32> {
        let keys = journal.scan(b"").unwrap().into_iter();
        keys.map(|(key, _)| u32::from_be_bytes(key.try_into().unwrap()))
            .collect()
    }

    #[test]
    fn records_survive_many_passes() {
        let temp = tempfile::tempdir().unwrap();
        let journal = open_small(temp.path());
        // Like a log: new entries arrive, and those covered by a snapshot are deleted.
        for n in 0..1_000_u32 {
            let gone = n
                .checked_sub(100)
                .map(|old| DiskWrite::Delete(old.to_be_bytes().to_vec()));
            journal
                .write([put(n)].into_iter().chain(gone).collect())
                .unwrap();
        }
        assert!(
            journal.head.lock().net_changes.len() < 200,
            "there were many passes"
        );
        drop(journal);
        assert_eq!(
            keys(&open_small(temp.path())),
            (900..1_000).collect::<Vec<_>>()
        );
    }

    #[test]
    fn an_incomplete_last_record_is_dropped_and_earlier_damage_is_an_error() {
        // Each case writes ten records and may damage one. Without survivors, opening must fail.
        for (damaged_record, surviving_records) in [
            (None, Some(10)),
            (Some(9), Some(9)),
            (Some(4), None),
            (Some(0), None),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let journal = Journal::open(temp.path()).unwrap();
            let mut starts = Vec::new();
            for n in 0..10 {
                starts.push(next_offset(&journal));
                journal.write(vec![put(n)]).unwrap();
            }
            drop(journal);
            if let Some(n) = damaged_record {
                flip_byte(temp.path(), starts[n] + HEADER_BYTES + 9);
            }
            let reopened = Journal::open(temp.path());
            match surviving_records {
                Some(count) => assert_eq!(keys(&reopened.unwrap()), (0..count).collect::<Vec<_>>()),
                None => assert_eq!(
                    reopened.err().unwrap().code,
                    Code::STORE_CORRUPT,
                    "{damaged_record:?}"
                ),
            }
        }
    }

    /// Copies without `cp`: a child process would briefly inherit the locks of all stores.
    fn copy(from: &Path, to: &Path) {
        std::fs::create_dir(to).unwrap();
        for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
            let to = to.join(entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                copy(&entry.path(), &to);
            } else {
                std::fs::copy(entry.path(), to).unwrap();
            }
        }
    }

    /// Simulates a power cut before sled stored the journal's records: sled's older files with the
    /// newer journal.
    #[test]
    fn two_passes_missing_in_sled_are_read_and_damage_between_them_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("a");
        let before = temp.path().join("before");
        drop(open_small(&dir));
        let journal = open_small(&dir);
        // Opening starts a new pass, so sled's files are copied after it.
        copy(&dir, &before);

        // Fill one half, and go on in the other up to a multiple of ten records.
        let first_half = current_half(&journal);
        let mut last_offset_in_first_half = 0;
        let mut count = 0;
        while current_half(&journal) == first_half || count % 10 != 0 {
            let at = next_offset(&journal);
            journal.write(vec![put(count)]).unwrap();
            if current_half(&journal) == first_half {
                last_offset_in_first_half = at;
            }
            count += 1;
        }
        drop(journal);

        std::fs::copy(dir.join("journal"), before.join("journal")).unwrap();
        let damaged = temp.path().join("damaged");
        copy(&before, &damaged);
        // The first start replays both passes. The second finds them in sled.
        assert_eq!(keys(&open_small(&before)), (0..count).collect::<Vec<_>>());
        assert_eq!(keys(&open_small(&before)), (0..count).collect::<Vec<_>>());

        // This looks like an incomplete last record, but the next pass proves that it was complete.
        flip_byte(&damaged, last_offset_in_first_half + HEADER_BYTES + 9);
        assert_eq!(
            Journal::open_with_half_size(&damaged, 16 << 10)
                .err()
                .unwrap()
                .code,
            Code::STORE_CORRUPT
        );
    }

    #[test]
    fn leftovers_of_an_earlier_pass_are_not_read_again() {
        let temp = tempfile::tempdir().unwrap();
        let journal = Journal::open(temp.path()).unwrap();
        for n in 0..10 {
            journal.write(vec![put(n)]).unwrap();
        }
        assert_eq!(keys(&journal).len(), 10);
        journal
            .write(vec![DiskWrite::Delete(3_u32.to_be_bytes().to_vec())])
            .unwrap();
        drop(journal);
        assert_eq!(
            keys(&Journal::open(temp.path()).unwrap()),
            [0, 1, 2, 4, 5, 6, 7, 8, 9]
        );
    }

    #[test]
    fn a_record_too_large_for_the_journal_goes_to_sled() {
        let temp = tempfile::tempdir().unwrap();
        let journal = Journal::open(temp.path()).unwrap();
        let large = DiskWrite::Put(vec![1], vec![5; HALF_BYTES]);
        journal
            .write(vec![DiskWrite::Put(vec![0], vec![1]), large])
            .unwrap();
        drop(journal);
        let records = Journal::open(temp.path()).unwrap().scan(b"").unwrap();
        assert_eq!(
            records
                .iter()
                .map(|(_, value)| value.len())
                .collect::<Vec<_>>(),
            [1, HALF_BYTES]
        );
    }
}
