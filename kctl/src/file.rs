//! Writes the files that a command makes.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::fail::Outcome;

/// Writes the file atomically. An error suggests another path for the flag `option`.
pub fn write(path: &Path, bytes: &[u8], option: &str) -> Outcome {
    let mut part = create_temporary_beside(path, option)?;
    part.write_all(bytes)
        .map_err(|e| write_error(path, option, &e))?;
    part.persist(path)
        .map_err(|e| write_error(path, option, &e.error))?;
    Ok(())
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

/// A temporary file in the directory of `path`.
pub fn create_temporary_beside(path: &Path, option: &str) -> Outcome<tempfile::NamedTempFile> {
    Ok(kctl_net::file::create_temp_beside(path, 0o644)
        .map_err(|e| write_error(path, option, &e))?)
}

fn write_error(path: &Path, option: &str, error: &io::Error) -> Fault {
    Fault::new(Code::PACK_FAILED, format!("{}: {error}", path.display()))
        .hint(format!("choose another place with {option}"))
}
