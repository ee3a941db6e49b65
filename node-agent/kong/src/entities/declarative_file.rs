//! Replaces the user's declarative file. Links to it, its owner and its mode stay as they are.
//!
//! The new text is first written beside the file, and later renamed. In between, the caller can let
//! Kong load it.
//!
//! The agent may run as root in a directory that other users can change. So it writes through
//! `pinned()` paths, which lead through the open directory. No link can redirect them.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use kctl_host::durable;
use kctl_host::guarded::GuardedPath;
use kctl_host::rights::Rights;
use kctl_protocol::spec::Failure;
use rustix::fs::{Access, access};

use super::declarative_plugins::{invalid, text_of, unreadable};
use crate::conf::file::temporary_beside;
use crate::conf::targets::KnownTargets;

/// Names the write for the tests that inject faults.
const STEP: &str = "declarative";

/// A declarative file as it was read.
#[expect(missing_debug_implementations, reason = "the text has secrets")]
pub struct DeclarativeFile {
    /// The path in Kong's configuration.
    path: PathBuf,
    /// The file itself, without symbolic links.
    target: GuardedPath,
    metadata: Metadata,
    pub text: String,
}

/// New content beside the file. Dropping it deletes it.
#[expect(missing_debug_implementations, reason = "the text has secrets")]
pub struct StagedFile<'a> {
    file: &'a DeclarativeFile,
    temporary: GuardedPath,
}

impl DeclarativeFile {
    /// Reads the file, and checks that it is Kong's and that the agent can replace it.
    ///
    /// # Errors
    /// `DECLARATIVE_CONFIG_INVALID`, also for a file that cannot be replaced.
    pub fn open(
        path: PathBuf,
        kong_rights: &Rights,
        known_targets: &KnownTargets,
    ) -> Result<Self, Failure> {
        let target = GuardedPath::resolve(&path).map_err(|e| invalid(path.display(), e))?;
        // If the path has led to another file before, its new target gets an extra check.
        known_targets
            .check_and_record(&path, &target)
            .map_err(|e| invalid(path.display(), e))?;
        let opened = target.open().map_err(|e| unreadable(&path, e))?;
        let metadata = opened.metadata().map_err(|e| unreadable(&path, e))?;
        target
            .check_readable(&metadata, kong_rights)
            .map_err(|e| unreadable(&path, e))?;

        let file = Self {
            text: text_of(&opened, &path)?,
            path,
            target,
            metadata,
        };
        file.check_replaceable()?;
        Ok(file)
    }

    fn check_replaceable(&self) -> Result<(), Failure> {
        // Kong's user could point Kong's settings at any YAML file of root. Edit the file only if
        // it is clearly a declarative configuration.
        if !self.text.contains("_format_version") {
            return Err(invalid(
                self.place(),
                "it has no _format_version, so it is no configuration of Kong",
            ));
        }

        if self.metadata.nlink() > 1 {
            let why = "it has other hard links, which would keep the old content; \
                use symbolic links instead";
            return Err(invalid(self.place(), why));
        }
        access(self.target.pinned_directory(), Access::WRITE_OK)
            .map_err(|e| self.not_written(&e.into()))
    }

    /// The file's path for messages, with its target if it is a link.
    pub fn place(&self) -> String {
        if self.path.is_symlink() {
            format!(
                "{} (a link to {})",
                self.path.display(),
                self.target.real_path().display()
            )
        } else {
            self.path.display().to_string()
        }
    }

    /// Writes `text` to a temporary file beside this one, and backs the original up. A lack of disk
    /// space or rights shows here, before the commit.
    pub fn stage(&self, text: &str) -> Result<StagedFile<'_>, Failure> {
        let staged = StagedFile {
            file: self,
            temporary: temporary_beside(&self.target),
        };
        self.back_up_original().map_err(|e| self.not_written(&e))?;

        // A killed agent can have left a temporary file.
        let _ = staged.temporary.remove();
        durable::write_like(
            STEP,
            &staged.temporary.pinned(),
            text.as_bytes(),
            &self.metadata,
        )
        .map_err(|e| self.not_written(&e))?;
        Ok(staged)
    }

    /// Keeps a copy of the file from before kctl's first edit.
    fn back_up_original(&self) -> io::Result<()> {
        let backup = self
            .target
            .sibling(format!("{}.before-kctl", self.target.name().display()));
        let has_backup = backup.metadata().is_ok();
        if has_backup {
            return Ok(());
        }
        self.copy_to(&backup)
    }

    fn copy_to(&self, backup: &GuardedPath) -> io::Result<()> {
        // The copy has the same mode, because the file can have keys in it.
        durable::write_like(
            "declarative.backup",
            &backup.pinned(),
            self.text.as_bytes(),
            &self.metadata,
        )
    }

    /// Keeps the present text as `NAME.rolled-back`, before kctl reverts its owner's edits.
    pub fn back_up_reverted(&self) -> Result<(), Failure> {
        let name = format!("{}.rolled-back", self.target.name().display());
        let backup = self.target.sibling(name);
        // An earlier rollback may have left one.
        let _ = backup.remove();
        self.copy_to(&backup).map_err(|e| self.not_written(&e))
    }

    fn not_written(&self, error: &io::Error) -> Failure {
        let why = format!(
            "cannot replace it ({error}); the agent needs room and write access in its directory"
        );
        invalid(self.place(), why)
    }
}

impl StagedFile<'_> {
    /// Replaces the file, unless it has changed since it was read.
    pub fn commit(self) -> Result<(), Failure> {
        let file = self.file;
        let current = GuardedPath::resolve(&file.path)
            .and_then(|place| place.open())
            .map_err(|e| unreadable(&file.path, e))?;
        if text_of(&current, &file.path)? != file.text {
            return Err(invalid(
                file.place(),
                "another program changed it at the same moment; kctl tries again",
            ));
        }
        durable::rename(STEP, &self.temporary.pinned(), &file.target.pinned())
            .map_err(|e| file.not_written(&e))
    }
}

impl Drop for StagedFile<'_> {
    fn drop(&mut self) {
        // It is gone after a commit.
        let _ = self.temporary.remove();
    }
}
