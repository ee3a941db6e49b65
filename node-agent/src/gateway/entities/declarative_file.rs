//! Replaces a declarative file that belongs to somebody else. Links to it, its owner and its mode stay as they are.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

use kctl_shared::spec::Failure;
use rustix::fs::{Access, access};

use super::declarative_plugins::{invalid, read_text};
use crate::durable;
use crate::gateway::conf::file::temporary_beside;

const STEP: &str = "declarative";

/// A declarative file as it was read.
pub struct DeclarativeFile {
    /// The path in Kong's configuration.
    path: PathBuf,
    /// The file itself, without symbolic links.
    target: PathBuf,
    metadata: Metadata,
    pub text: String,
}

/// New content beside the file. Dropping it deletes it.
pub struct StagedFile<'a> {
    file: &'a DeclarativeFile,
    temporary: PathBuf,
}

impl DeclarativeFile {
    /// # Errors
    /// `DECLARATIVE_CONFIG_INVALID`, also for a file that cannot be replaced.
    pub fn open(path: PathBuf) -> Result<Self, Failure> {
        let target = fs::canonicalize(&path).map_err(|e| invalid(path.display(), e))?;
        let metadata = fs::metadata(&target).map_err(|e| invalid(path.display(), e))?;
        let file = Self { text: read_text(&target)?, path, target, metadata };

        if file.metadata.nlink() > 1 {
            let why = "it has other hard links, which would keep the old content; use symbolic links instead";
            return Err(invalid(file.place(), why));
        }
        let directory = file.target.parent().unwrap_or(Path::new("/"));
        access(directory, Access::WRITE_OK).map_err(|e| file.not_written(&e.into()))?;
        Ok(file)
    }

    /// For messages.
    pub fn place(&self) -> String {
        if self.path.is_symlink() {
            format!("{} (a link to {})", self.path.display(), self.target.display())
        } else {
            self.path.display().to_string()
        }
    }

    /// Does everything for a replacement that can fail for lack of room or rights.
    pub fn stage(&self, text: &str) -> Result<StagedFile<'_>, Failure> {
        let name = self.target.file_name().unwrap_or_default().to_string_lossy();
        let staged = StagedFile { file: self, temporary: temporary_beside(&self.target) };
        let first = self.target.with_file_name(format!("{name}.before-kctl"));

        let written = || -> io::Result<()> {
            // The copy has the same mode, because the file can have keys in it.
            if !first.exists() {
                fs::copy(&self.target, &first)?;
            }
            // A killed agent can have left one.
            let _ = fs::remove_file(&staged.temporary);
            durable::write_new(STEP, &staged.temporary, text.as_bytes(), 0o600)?;
            lchown(&staged.temporary, Some(self.metadata.uid()), Some(self.metadata.gid()))?;
            fs::set_permissions(&staged.temporary, self.metadata.permissions())
        };
        written().map_err(|e| self.not_written(&e))?;
        Ok(staged)
    }

    fn not_written(&self, error: &io::Error) -> Failure {
        let why =
            format!("cannot replace it ({error}); the agent needs room and write access in its directory");
        invalid(self.place(), why)
    }
}

impl StagedFile<'_> {
    /// Replaces the file, unless it has changed since it was read.
    pub fn commit(self) -> Result<(), Failure> {
        let file = self.file;
        if read_text(&file.path)? != file.text {
            return Err(invalid(
                file.place(),
                "another program changed it at the same moment; kctl tries again",
            ));
        }
        durable::rename(STEP, &self.temporary, &file.target).map_err(|e| file.not_written(&e))
    }
}

impl Drop for StagedFile<'_> {
    fn drop(&mut self) {
        // It is gone after a commit.
        let _ = fs::remove_file(&self.temporary);
    }
}
