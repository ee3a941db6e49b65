//! Backs up kong.conf and replaces it atomically, with the same owner and mode.
//!
//! The agent may be root while Kong's user owns the directory. So it writes through a [`GuardedPath`]: a
//! name in an open directory. No link can redirect its path.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use kctl_host::durable::{self, fault_point, faults};
use kctl_host::guarded::{self, GuardedPath};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use super::{ConfFile, temporary_beside};

/// The name under which tests can inject a fault into a write.
const STEP: &str = "conf.write";
/// Backups kept beside the agent's state.
const MAX_BACKUPS: usize = 10;

impl ConfFile {
    /// The path in `backups` for a copy of the file as it was read; `None` if the newest backup is
    /// equal. Deletes the oldest backups to make room.
    ///
    /// # Errors
    /// Those of `mkdir` and `readdir`.
    #[expect(clippy::disallowed_methods, reason = "it reads the clock")]
    pub fn plan_backup(&self, backups: &Path) -> io::Result<Option<PathBuf>> {
        durable::make_directories(backups)?;
        let mut existing: Vec<PathBuf> = fs::read_dir(backups)?
            .filter_map(|entry| entry.ok().map(|entry| entry.path()))
            .collect();
        existing.sort();
        let newest_text = existing
            .last()
            .and_then(|newest| guarded::read(newest).ok());
        if newest_text.as_ref() == Some(&self.text) {
            return Ok(None);
        }

        let surplus = (existing.len() + 1).saturating_sub(MAX_BACKUPS);
        for oldest in existing.iter().take(surplus) {
            let _best_effort = guarded::remove_file(oldest);
        }

        // Leading zeros make the names sort by age.
        let stamp = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        Ok(Some(backups.join(format!("kong.conf.{stamp:015}"))))
    }

    /// Copies the file as it was read to `backups`, then replaces it with `text` if it has not
    /// changed since.
    ///
    /// # Errors
    /// As [`Self::replace`].
    pub fn replace_with_backup(&self, text: &[u8], backups: &Path) -> Result<(), Failure> {
        let copy = self
            .plan_backup(backups)
            .map_err(|e| self.write_failure(&e))?;
        if let Some(copy) = copy {
            durable::replace("conf.backup", &copy, &self.text)
                .map_err(|e| self.write_failure(&e))?;
        }
        self.replace(text)
    }

    /// Replaces the file with `text` if it has not changed since it was read.
    ///
    /// # Errors
    /// `CONF_CHANGED` when another program wrote it meanwhile; `CONF_READ_ONLY`,
    /// `CONF_NOT_REPLACEABLE`, `CONF_OWNER`, `DISK_FULL`, `CONF_NOT_WRITTEN`. The file is untouched
    /// after each.
    pub fn replace(&self, text: &[u8]) -> Result<(), Failure> {
        let is_read_only = self.mode & 0o222 == 0;
        if is_read_only {
            let message = format!(
                "{} is read-only; make it writable for its owner, so that kctl can manage its \
                 plugins",
                self.target.display()
            );
            return Err(Failure::new(Code::CONF_READ_ONLY, message));
        }

        let place = self.place_to_write()?;
        let temporary = temporary_beside(&place);
        let result = self
            .write_temporary(&temporary, text)
            .and_then(|()| self.ensure_unchanged(&place))
            .and_then(|()| rename_durably(&temporary, &place).map_err(|e| self.write_failure(&e)));

        if result.is_err() {
            // Delete the temporary file, if it is still there.
            let _ = temporary.remove();
        }
        result
    }

    /// Checks that the file may be replaced, or creates the directory for a new one.
    fn place_to_write(&self) -> Result<GuardedPath, Failure> {
        // Only a file that was read from the disk has a place already.
        let Some(place) = self.resolved_place() else {
            tracing::info!(
                path = %self.target.display(),
                "created, because this node had no kong.conf"
            );
            if let Some(directory) = self.target.parent() {
                durable::make_directories(directory).map_err(|e| self.write_failure(&e))?;
            }
            return GuardedPath::to_change(&self.target).map_err(|e| self.write_failure(&e));
        };
        // Through a link of its own, Kong's user could make root overwrite any file. So check that
        // the owner of the link may write the target.
        //
        // Skip that for a file that is clearly a kong.conf, because Kong's package makes Kong's
        // user the owner even of links that root created. This is safe: that user cannot make
        // another of root's files look like a kong.conf.
        if !self.is_clearly_kongs() {
            place
                .check_writable()
                .map_err(|error| Failure::new(Code::CONF_OWNER, error.to_string()))?;
        }
        Ok(place.clone())
    }

    /// Writes `text` with the owner and mode of the original. `fault_point` and `faults` are hooks
    /// for tests that inject faults.
    fn write_temporary(&self, place: &GuardedPath, text: &[u8]) -> Result<(), Failure> {
        // The owner or mode of a file that an earlier run left behind may be wrong.
        let _ = place.remove();
        let temporary = &place.pinned();
        let failed = |error: io::Error| self.write_failure(&error);

        fault_point(STEP, "before").map_err(failed)?;
        let mut file = place.create().map_err(failed)?;
        faults::record_creation(temporary);
        file.write_all(text).map_err(failed)?;

        self.copy_owner_to(&file)?;
        file.set_permissions(fs::Permissions::from_mode(self.mode))
            .map_err(failed)?;
        faults::record_write(temporary);
        fault_point(STEP, "written").map_err(failed)?;

        durable::sync(&file);
        faults::record_sync(temporary);
        fault_point(STEP, "synced").map_err(failed)
    }

    fn copy_owner_to(&self, file: &fs::File) -> Result<(), Failure> {
        let metadata = file.metadata().map_err(|e| self.write_failure(&e))?;
        let (user, group) = self.owner;
        if (metadata.uid(), metadata.gid()) == (user, group) {
            return Ok(());
        }
        fchown(file, Some(user), Some(group)).map_err(|_| {
            let whom = if metadata.uid() == user {
                "group"
            } else {
                "user"
            };
            let message = format!(
                "{} belongs to another {whom}, and the agent may not write files for that {whom}",
                self.target.display()
            );
            Failure::new(Code::CONF_OWNER, message)
        })
    }

    fn ensure_unchanged(&self, place: &GuardedPath) -> Result<(), Failure> {
        let is_unchanged = match place.read() {
            Ok(current) => !self.is_new && current == self.text,
            Err(error) => self.is_new && error.kind() == io::ErrorKind::NotFound,
        };
        if is_unchanged {
            return Ok(());
        }
        let message = format!(
            "another program changed {} at the same moment",
            self.target.display()
        );
        Err(Failure::new(Code::CONF_CHANGED, message))
    }

    pub fn write_failure(&self, error: &io::Error) -> Failure {
        let path = self.target.display();
        let (code, hint) = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                (Code::DISK_FULL, "make room on its file system")
            }
            io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied => (
                Code::CONF_READ_ONLY,
                "give the agent write access to it and its directory",
            ),
            io::ErrorKind::ResourceBusy | io::ErrorKind::CrossesDevices => (
                Code::CONF_NOT_REPLACEABLE,
                "mount its directory instead of the single file, so that it can be replaced as a \
                 whole",
            ),
            _ => (Code::CONF_NOT_WRITTEN, "check its file system"),
        };
        Failure::new(
            code,
            format!("{path} could not be written ({error}); {hint}"),
        )
    }
}

fn rename_durably(from: &GuardedPath, to: &GuardedPath) -> io::Result<()> {
    durable::rename_unsynced(&from.pinned(), &to.pinned())?;
    fault_point(STEP, "renamed")?;
    durable::sync_directory(&to.pinned_directory())?;
    fault_point(STEP, "done")
}
