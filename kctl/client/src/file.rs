//! Writes the files that a command makes, and reads the small ones that it is given.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::CommandOutcome;

const READABLE_BY_ALL: u32 = 0o644;

/// What a path of the user leads to.
#[derive(Debug)]
pub enum PathTarget {
    /// A regular file, which may not exist yet. The path is not that of a link.
    File(PathBuf),
    /// A device or a pipe, such as `/dev/null`. A rename would destroy it.
    Stream,
}

impl PathTarget {
    pub fn of(path: &Path) -> io::Result<Self> {
        match fs::metadata(path) {
            Ok(metadata) if !metadata.is_file() => return Ok(Self::Stream),
            // `/dev/stdout` may lead to a file that has no name any more.
            Ok(metadata) if path.is_symlink() && metadata.nlink() == 0 => return Ok(Self::Stream),
            // This includes a circle of links.
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        if path.is_symlink() {
            Self::of(&path.with_file_name(fs::read_link(path)?))
        } else {
            Ok(Self::File(path.to_owned()))
        }
    }
}

/// Reads a certificate or a key.
pub fn read_pem(path: &Path) -> Result<String, Fault> {
    kctl_net::file::read_settings(path).map_err(|error| {
        Fault::at_path(Code::IO, path, error).hint("name a file in the format PEM")
    })
}

/// Writes to a path that the user gave with the flag `option`. It follows links, and replaces a
/// regular file atomically.
pub fn write(path: &Path, bytes: &[u8], option: &str) -> CommandOutcome {
    let explain = |error| write_error(path, option, &error);
    match PathTarget::of(path).map_err(explain)? {
        PathTarget::File(file) => replace(&file, bytes, option),
        PathTarget::Stream => Ok(fs::write(path, bytes).map_err(explain)?),
    }
}

/// Replaces `path` atomically, even if it is a link. This is for names that kctl chooses, where a
/// link may be another user's.
pub fn replace(path: &Path, bytes: &[u8], option: &str) -> CommandOutcome {
    kctl_net::file::replace(path, READABLE_BY_ALL, |file| file.write_all(bytes))
        .map_err(|error| write_error(path, option, &error).into())
}

/// Writes to the path of `--file`, or else to `default_name`. Returns the path.
pub fn write_output(
    chosen: Option<PathBuf>,
    default_name: PathBuf,
    bytes: &[u8],
) -> CommandOutcome<PathBuf> {
    match &chosen {
        Some(path) => write(path, bytes, "--file")?,
        None => replace(&default_name, bytes, "--file")?,
    }
    Ok(chosen.unwrap_or(default_name))
}

/// Creates a file that does not exist yet.
pub fn create(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?
        .write_all(bytes)
}

/// Checks that [`write()`] could create its temporary file.
pub fn ensure_writable(path: &Path, option: &str) -> CommandOutcome {
    let explain = |error| write_error(path, option, &error);
    if let PathTarget::File(file) = PathTarget::of(path).map_err(explain)? {
        kctl_net::file::create_temp_beside(&file, READABLE_BY_ALL).map_err(explain)?;
    }
    Ok(())
}

fn write_error(path: &Path, option: &str, error: &io::Error) -> Fault {
    Fault::at_path(Code::PACK_FAILED, path, error)
        .hint(format!("choose another place with {option}"))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::fs::{FileTypeExt as _, symlink};

    use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};

    use super::*;

    #[test]
    fn a_fifo_gets_the_bytes_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        mkfifoat(CWD, &fifo, Mode::RWXU).unwrap();
        let reader = open(&fifo, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty()).unwrap();

        write(&fifo, b"rock", "--file").unwrap();

        assert!(fifo.metadata().unwrap().file_type().is_fifo());
        let mut received = [0; 4];
        File::from(reader).read_exact(&mut received).unwrap();
        assert_eq!(&received, b"rock");
    }

    #[test]
    fn a_link_stays_and_its_target_is_created_or_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        symlink("target", &link).unwrap();

        for text in ["created", "replaced"] {
            write(&link, text.as_bytes(), "--lock").unwrap();
            assert!(link.is_symlink());
            assert_eq!(fs::read_to_string(dir.path().join("target")).unwrap(), text);
        }
    }

    #[test]
    fn a_link_to_itself_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        symlink("link", &link).unwrap();
        assert!(write(&link, b"", "--lock").is_err());
    }
}
