//! Holds the bytes of an artifact while it is received, checked and sent.
//!
//! A [`Blob`] is in memory if it is small, and otherwise in a file, so that the memory of a
//! transfer does not grow with the artifact. A [`Spool`] builds one from the pieces that arrive.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_util::stream::{self, BoxStream, StreamExt as _};
use kctl_protocol::codec::chunks;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::spawn_blocking;

/// A larger blob is in a file.
const MAX_IN_MEMORY: u64 = 1 << 20;
/// Bytes that one transfer reads from a file at once.
const PIECE_BYTES: u64 = 64 << 10;

/// The immutable bytes of an artifact. Cheap to clone.
#[derive(Clone, Debug)]
pub enum Blob {
    Memory(Bytes),
    File { file: Arc<File>, size: u64 },
}

impl<T: Into<Bytes>> From<T> for Blob {
    fn from(bytes: T) -> Self {
        Self::Memory(bytes.into())
    }
}

impl Blob {
    /// The content of a file that does not change any more. Blocks.
    pub fn from_file(file: File) -> io::Result<Self> {
        let blob = Self::File {
            size: file.metadata()?.len(),
            file: Arc::new(file),
        };
        if blob.size() > MAX_IN_MEMORY {
            Ok(blob)
        } else {
            blob.to_bytes().map(Self::Memory)
        }
    }

    pub fn size(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::File { size, .. } => *size,
        }
    }

    /// Reads from the first byte on. Reading blocks.
    pub fn reader(&self) -> Box<dyn Read + Send> {
        match self.clone() {
            Self::Memory(bytes) => Box::new(bytes.reader()),
            Self::File { file, .. } => Box::new(FileReader { file, offset: 0 }),
        }
    }

    /// All bytes in memory. Blocks.
    pub fn to_bytes(&self) -> io::Result<Bytes> {
        match self {
            Self::Memory(bytes) => Ok(bytes.clone()),
            Self::File { file, size } => read_at(file, 0, *size),
        }
    }

    /// The pieces that messages carry. Each is read when the receiver is ready for it.
    pub fn pieces(&self) -> BoxStream<'static, Result<Bytes, Fault>> {
        match self.clone() {
            Self::Memory(bytes) => stream::iter(chunks(&bytes).map(Ok)).boxed(),
            Self::File { file, size } => {
                let read = move |offset| {
                    let file = file.clone();
                    run_file_io(move || read_at(&file, offset, PIECE_BYTES.min(size - offset)))
                };
                stream::iter((0..size).step_by(PIECE_BYTES as usize))
                    .then(read)
                    .boxed()
            }
        }
    }
}

fn read_at(file: &File, offset: u64, size: u64) -> io::Result<Bytes> {
    let mut bytes = vec![0; size as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes.into())
}

/// Has a position of its own, because readers share the file.
struct FileReader {
    file: Arc<File>,
    offset: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

/// Collects the pieces of a [`Blob`]. Its file has no name, so a crash leaves nothing behind.
#[derive(Debug)]
pub struct Spool {
    dir: PathBuf,
    limit: u64,
    size: u64,
    /// The last bytes, which are not in the file yet.
    buffer: Vec<u8>,
    file: Option<Arc<File>>,
}

impl Spool {
    /// A spool for at most `limit` bytes, with its file in `dir`.
    pub fn new(dir: &Path, limit: u64) -> Self {
        Self {
            dir: dir.to_owned(),
            limit,
            size: 0,
            buffer: Vec::new(),
            file: None,
        }
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// Appends a piece.
    ///
    /// # Errors
    /// `ARCHIVE_TOO_LARGE`, `DISK_FULL`, `IO`.
    pub async fn push(&mut self, piece: &[u8]) -> Result<(), Fault> {
        if self.size + piece.len() as u64 > self.limit {
            let message = format!("the artifact has more than {} bytes", self.limit);
            return Err(Fault::new(Code::ARCHIVE_TOO_LARGE, message));
        }

        self.size += piece.len() as u64;
        self.buffer.extend_from_slice(piece);
        if self.buffer.len() as u64 > MAX_IN_MEMORY {
            self.flush().await.map(drop)
        } else {
            Ok(())
        }
    }

    /// # Errors
    /// `DISK_FULL`, `IO`.
    pub async fn finish(mut self) -> Result<Blob, Fault> {
        if self.file.is_none() {
            return Ok(self.buffer.into());
        }
        Ok(Blob::File {
            file: self.flush().await?,
            size: self.size,
        })
    }

    /// Moves the buffer to the file, which the first call creates. Returns that file.
    async fn flush(&mut self) -> Result<Arc<File>, Fault> {
        let dir = self.dir.clone();
        let file = self.file.clone();
        let bytes = std::mem::take(&mut self.buffer);
        let offset = self.size - bytes.len() as u64;
        let written = run_file_io(move || {
            let file = match file {
                Some(file) => file,
                None => Arc::new(tempfile::tempfile_in(dir)?),
            };
            file.write_all_at(&bytes, offset)?;
            Ok(file)
        });
        let file = written.await?;
        self.file = Some(file.clone());
        Ok(file)
    }
}

async fn run_file_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Fault> {
    spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(io::Error::other(error)))
        .map_err(|error| {
            let code = if error.kind() == io::ErrorKind::StorageFull {
                Code::DISK_FULL
            } else {
                Code::IO
            };
            Fault::new(code, format!("cannot use the file of an artifact: {error}"))
                .hint("check the disk")
        })
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt as _;

    use super::*;

    #[tokio::test]
    async fn a_blob_has_the_bytes_that_were_pushed() {
        let dir = tempfile::tempdir().unwrap();
        for size in [
            0,
            1,
            MAX_IN_MEMORY,
            MAX_IN_MEMORY + 1,
            3 * MAX_IN_MEMORY + 7,
        ] {
            let bytes: Vec<u8> = (0..size).map(|offset| (offset % 251) as u8).collect();
            let mut spool = Spool::new(dir.path(), size);
            for piece in bytes.chunks(100_000) {
                spool.push(piece).await.unwrap();
            }
            assert_eq!(
                spool.push(b"x").await.unwrap_err().code,
                Code::ARCHIVE_TOO_LARGE
            );
            let blob = spool.finish().await.unwrap();

            let mut read = Vec::new();
            blob.reader().read_to_end(&mut read).unwrap();
            let sent: Vec<Bytes> = blob.pieces().try_collect().await.unwrap();
            // Not `assert_eq!`, which would print megabytes.
            assert!(read == bytes, "{size}");
            assert!(sent.concat() == bytes, "{size}");
            assert!(blob.to_bytes().unwrap() == bytes, "{size}");
            assert_eq!(matches!(blob, Blob::File { .. }), size > MAX_IN_MEMORY);
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        }
    }
}
