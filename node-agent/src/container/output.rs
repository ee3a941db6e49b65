//! Forwards a standard stream of Kong to the container's log, and copies its newest part to a file
//! that the agent reads like any log.
//!
//! Kong never waits for the agent or for the disk: if the file is slow, the copy loses text.

use std::fs::{self, File};
use std::io::{self, PipeReader, PipeWriter, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kctl_kong::process::supervised::Stream;
use kctl_protocol::runtime::Poller;
use rustix::fs::Mode;

/// The capacity of a pipe.
const CHUNK_BYTES: usize = 64 << 10;
/// Chunks that may wait for the disk.
const QUEUE_CHUNKS: usize = 256;
/// The copy is rotated at this size. One former file stays.
const ROTATE_AT_BYTES: usize = 4 << 20;
/// Pause before another write to a full, non-blocking stream, and between the checks of [`flush`].
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// How long the rest of the stream may take at the end.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the pipe for Kong, and the thread that ends when it has passed on and copied all of it.
///
/// # Errors
/// Those of creating the pipe, the file and the threads.
pub fn tee(stream: Stream, copy: &Path) -> io::Result<(PipeWriter, JoinHandle<()>)> {
    let (reader, writer) = io::pipe()?;
    // Let every user write to the pipe: nginx opens it again by its path, perhaps after an
    // entrypoint has changed the user.
    rustix::fs::fchmod(&writer, Mode::from_raw_mode(0o622))?;
    // Write to a duplicate of the descriptor. A blocked write through `io::stderr()` would hold the
    // lock that this process needs for its own log.
    let container_stream = File::from(match stream {
        Stream::Output => io::stdout().as_fd().try_clone_to_owned()?,
        Stream::Error => io::stderr().as_fd().try_clone_to_owned()?,
    });

    let mut copy = RotatingFile::create(copy.to_owned())?;
    let (queue, chunks) = mpsc::sync_channel::<Vec<u8>>(QUEUE_CHUNKS);
    let copy_thread = thread::Builder::new().spawn(move || {
        // Ignore errors: after a full disk, the next chunk may fit again.
        chunks.iter().for_each(|chunk| drop(copy.append(&chunk)));
    })?;
    let forward_thread = thread::Builder::new().spawn(move || {
        forward(reader, container_stream, &queue);
        // Closing the queue ends the other thread.
        drop(queue);
        let _panicked = copy_thread.join();
    })?;
    Ok((writer, forward_thread))
}

/// Waits a moment for the threads of [`tee`].
pub(crate) async fn flush(threads: &[JoinHandle<()>]) {
    Poller::every(RETRY_PAUSE)
        .for_at_most(FLUSH_TIMEOUT)
        .until(|| threads.iter().all(JoinHandle::is_finished))
        .await;
}

/// Writes everything from `pipe` to the container's stream, and queues it for the copy.
fn forward(mut pipe: PipeReader, mut container_stream: File, queue: &SyncSender<Vec<u8>>) {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let chunk = match pipe.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Ok(0) | Err(_) => return,
            Ok(count) => &buffer[..count],
        };
        let _lost_if_queue_is_full = queue.try_send(chunk.to_vec());
        write_or_discard(&mut container_stream, chunk);
    }
}

/// Writes all of `chunk`, and waits while the stream is full. If nobody reads the stream any more,
/// it discards the rest, because Kong must still be able to write.
fn write_or_discard(stream: &mut File, mut chunk: &[u8]) {
    while !chunk.is_empty() {
        match stream.write(chunk) {
            Err(error) if is_temporary(&error) => thread::sleep(RETRY_PAUSE),
            Ok(0) | Err(_) => return,
            Ok(count) => chunk = &chunk[count..],
        }
    }
}

fn is_temporary(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
    )
}

#[derive(Debug)]
struct RotatingFile {
    path: PathBuf,
    file: File,
    size: usize,
}

impl RotatingFile {
    fn create(path: PathBuf) -> io::Result<Self> {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&path)?;
        Ok(Self {
            path,
            file,
            size: 0,
        })
    }

    fn append(&mut self, chunk: &[u8]) -> io::Result<()> {
        if self.size + chunk.len() <= ROTATE_AT_BYTES {
            return self.write(chunk);
        }

        // End the file with a whole line, if the chunk has the end of one.
        let line_end = chunk
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |at| at + 1);
        // Rotate even if the disk is full, or the file was deleted.
        let _ = self.write(&chunk[..line_end]);
        let _ = fs::rename(&self.path, self.path.with_extension("log.1"));
        *self = Self::create(self.path.clone())?;
        self.write(&chunk[line_end..])
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.size += bytes.len();
        self.file.write_all(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_stays_small_and_keeps_the_newest_lines_whole() {
        let dir = tempfile::tempdir().unwrap();
        let mut copy = RotatingFile::create(dir.path().join("stderr.log")).unwrap();
        let text: String = (0..200_000)
            .map(|number| format!("{number:099}\n"))
            .collect();
        text.as_bytes()
            .chunks(CHUNK_BYTES)
            .for_each(|chunk| copy.append(chunk).unwrap());

        let files = ["stderr.log.1", "stderr.log"]
            .map(|name| fs::read_to_string(dir.path().join(name)).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
        for file in &files {
            assert!(file.len() <= ROTATE_AT_BYTES + CHUNK_BYTES);
            assert_eq!(file.len() % 100, 0, "every line has 100 bytes");
        }
        assert!(text.ends_with(&files.concat()));
    }
}
