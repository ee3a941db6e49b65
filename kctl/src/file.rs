//! Writes the files that a command makes.

use std::path::Path;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::fail::Outcome;

/// Writes the file atomically. An error suggests another path for the flag `option`.
pub fn write(path: &Path, bytes: &[u8], option: &str) -> Outcome {
    let mut part = beside(path, option)?;
    std::io::Write::write_all(&mut part, bytes).map_err(|e| not_written(path, option, &e))?;
    part.persist(path).map_err(|e| not_written(path, option, &e.error))?;
    Ok(())
}

/// A temporary file in the directory of `path`.
pub fn beside(path: &Path, option: &str) -> Outcome<tempfile::NamedTempFile> {
    Ok(kctl_net::file::beside(path, 0o644).map_err(|e| not_written(path, option, &e))?)
}

fn not_written(path: &Path, option: &str, error: &std::io::Error) -> Fault {
    Fault::new(Code::PACK_FAILED, format!("{}: {error}", path.display()))
        .hint(format!("choose another place with {option}"))
}
