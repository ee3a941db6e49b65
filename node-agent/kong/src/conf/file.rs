//! Reads a node's configuration file, with a clear error for every problem, and replaces it
//! atomically.
//!
//! The agent may be root while Kong's user owns the directory. So all access goes through a
//! [`Place`], which pins that directory and knows whether another user could have planted a link.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kctl_conf_editor::dialect::Grammar;
use kctl_conf_editor::kong_conf::{MAX_BYTES, WrongFileKind, too_large};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::durable::{self, fault_point, faults};
use kctl_host::guarded::{self, Place};
use kctl_shared::codes::Code;
use kctl_shared::spec::Failure;
use rustix::process::{getegid, geteuid};

use crate::identity::{Identity, Source};

/// The name under which tests can inject a fault into a write.
const STEP: &str = "conf.write";
/// First line of a kong.conf that kctl creates because there was none.
const NEW_FILE_TEXT: &[u8] = b"# Created by kctl: this node had no kong.conf. \
    KONG_... variables in Kong's start environment override it.\n";
/// Backups kept beside the agent's state.
const MAX_BACKUPS: usize = 10;
/// Settings by which a file under another name shows that it is a kong.conf.
const TYPICAL_KEYS: [&str; 8] = [
    "proxy_listen",
    "admin_listen",
    "pg_host",
    "pg_database",
    "pg_password",
    "declarative_config",
    "cluster_cert",
    "lua_package_path",
];

/// A kong.conf or kong.yml as it was read.
#[derive(Debug)]
pub struct ConfFile {
    /// The file itself, when the path given was a symbolic link.
    target: PathBuf,
    /// Where and what the file was when it was read; `None` if it is new.
    origin: Option<(Place, fs::Metadata)>,
    pub text: Vec<u8>,
    pub conf: NodeConf,
    pub modified: SystemTime,
    mode: u32,
    /// The user and the group.
    pub owner: (u32, u32),
    /// The file does not exist yet.
    pub is_new: bool,
}

impl ConfFile {
    /// Reads and parses the file at `path`.
    ///
    /// # Errors
    /// `CONF_MISSING`, `CONF_NOT_A_FILE`, `CONF_UNREADABLE`, `CONF_TOO_LARGE`, `CONF_EMPTY`,
    /// `CONF_UNPARSABLE`, `CONF_YAML_UNSAFE`.
    pub fn read(path: &Path, grammar: Grammar) -> Result<Self, Failure> {
        let shown = path.display();
        let place = Place::resolve(path).map_err(|e| read_failure(path, &e))?;
        let metadata = place.metadata().map_err(|e| read_failure(path, &e))?;
        if !metadata.is_file() {
            let what = if metadata.is_dir() {
                "a directory"
            } else {
                "not a regular file"
            };
            let message =
                format!("{shown} is {what}; name the kong.conf that this node was started with");
            return Err(Failure::new(Code::CONF_NOT_A_FILE, message));
        }
        if metadata.len() > MAX_BYTES as u64 {
            return Err(too_large());
        }

        let mut text = Vec::new();
        let file = place.open().map_err(|e| read_failure(path, &e))?;
        // Take the metadata of the opened file, in case the path was replaced since the check.
        let metadata = file.metadata().map_err(|e| read_failure(path, &e))?;
        // One more byte lets the parser reject a file that has grown too large since the check.
        file.take(MAX_BYTES as u64 + 1)
            .read_to_end(&mut text)
            .map_err(|e| read_failure(path, &e))?;
        if text.is_empty() {
            let message = format!(
                "{shown} is empty, as after an interrupted write; \
                 restore it (a comment is enough for a node without settings)"
            );
            return Err(Failure::new(Code::CONF_EMPTY, message));
        }

        Ok(Self {
            conf: NodeConf::parse(&text, grammar)?,
            text,
            modified: metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH),
            mode: metadata.permissions().mode() & 0o777,
            owner: (metadata.uid(), metadata.gid()),
            target: place.real_path(),
            origin: Some((place, metadata)),
            is_new: false,
        })
    }

    /// Whether its name or its settings show that it is a kong.conf. Almost any text parses as one.
    pub fn is_clearly_kongs(&self) -> bool {
        self.target.ends_with("kong.conf")
            || TYPICAL_KEYS.iter().any(|key| self.conf.get(key).is_some())
    }

    /// Where the path led after following links. `None` if the file was not read from the disk.
    pub fn resolved_place(&self) -> Option<&Place> {
        self.origin.as_ref().map(|(place, _)| place)
    }

    /// Checks that Kong may read the file, if another user can have put it in the place of
    /// kong.conf. `kong` finds Kong's user, and is called only in that case.
    ///
    /// # Errors
    /// `CONF_UNREADABLE`.
    pub fn check_readable_by(&self, kong: impl FnOnce() -> Arc<Identity>) -> Result<(), Failure> {
        // A place is exposed if another user can change a directory or owns a link on its path.
        let exposed = self
            .origin
            .as_ref()
            .filter(|(place, _)| place.exposure().is_some() || place.has_foreign_link());
        let Some((place, metadata)) = exposed else {
            return Ok(());
        };
        let kong = kong();
        // Skip the check if Kong's user is only a guess, and no link of another user leads here.
        // The agent may have to edit a file that only root can read before Kong starts.
        if kong.source == Source::Guess && !place.has_foreign_link() {
            return Ok(());
        }
        place
            .check_readable(metadata, &kong.rights)
            .map_err(|error| {
                Failure::new(
                    Code::CONF_UNREADABLE,
                    format!(
                        "{error}, and Kong runs as that user; \
                    check that this file is Kong's, and its mode"
                    ),
                )
            })
    }

    /// As [`Self::read`], for a path that a user typed. Rejects files that Kong reads no settings
    /// from.
    ///
    /// # Errors
    /// Also `CONF_UTF16` and `CONF_IS_NGINX`.
    pub fn read_user_path(path: &Path, grammar: Grammar) -> Result<Self, Failure> {
        let file = Self::read(path, grammar)?;
        file.wrong_file_kind()
            .map_or(Ok(file), |kind| Err(kind.error(path)))
    }

    /// The kind of the file, if it is not a kong.conf.
    pub fn wrong_file_kind(&self) -> Option<WrongFileKind> {
        // The test does not apply to the kong.yml of an old Kong.
        self.conf
            .as_conf()
            .and_then(|_| WrongFileKind::of(&self.text))
    }

    /// As [`Self::read`], but starts a new file if there is none, because Kong may take all its
    /// settings from the environment.
    ///
    /// # Errors
    /// As [`Self::read`], except `CONF_MISSING`.
    pub fn read_or_new(path: &Path, grammar: Grammar) -> Result<Self, Failure> {
        match Self::read(path, grammar) {
            Err(error) if error.code == Code::CONF_MISSING => Ok(Self {
                conf: NodeConf::parse(NEW_FILE_TEXT, grammar)?,
                text: NEW_FILE_TEXT.to_vec(),
                modified: SystemTime::UNIX_EPOCH,
                mode: 0o644,
                owner: (geteuid().as_raw(), getegid().as_raw()),
                target: path.to_owned(),
                origin: None,
                is_new: true,
            }),
            read => read,
        }
    }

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
        let stamp = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis();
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
    fn place_to_write(&self) -> Result<Place, Failure> {
        let Some(place) = self.resolved_place() else {
            tracing::info!(
                path = %self.target.display(),
                "created, because this node had no kong.conf"
            );
            if let Some(directory) = self.target.parent() {
                durable::make_directories(directory).map_err(|e| self.write_failure(&e))?;
            }
            return Place::to_change(&self.target).map_err(|e| self.write_failure(&e));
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
    fn write_temporary(&self, place: &Place, text: &[u8]) -> Result<(), Failure> {
        // The owner or mode of a file that an earlier run left behind may be wrong.
        let _ = place.remove();
        let temporary = &place.pinned();
        let failed = |error: io::Error| self.write_failure(&error);

        fault_point(STEP, "before").map_err(failed)?;
        let mut file = place.create().map_err(failed)?;
        faults::record_creation(temporary);
        file.write_all(text).map_err(failed)?;

        let metadata = file.metadata().map_err(failed)?;
        let (user, group) = self.owner;
        if (metadata.uid(), metadata.gid()) != (user, group) {
            fchown(&file, Some(user), Some(group)).map_err(|_| {
                let whom = if metadata.uid() == user {
                    "group"
                } else {
                    "user"
                };
                let message = format!(
                    "{} belongs to another {whom}, and the agent may not write files for that \
                     {whom}",
                    self.target.display()
                );
                Failure::new(Code::CONF_OWNER, message)
            })?;
        }
        file.set_permissions(fs::Permissions::from_mode(self.mode))
            .map_err(failed)?;
        faults::record_write(temporary);
        fault_point(STEP, "written").map_err(failed)?;

        durable::sync(&file);
        faults::record_sync(temporary);
        fault_point(STEP, "synced").map_err(failed)
    }

    fn ensure_unchanged(&self, place: &Place) -> Result<(), Failure> {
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

fn rename_durably(from: &Place, to: &Place) -> io::Result<()> {
    durable::rename_unsynced(&from.pinned(), &to.pinned())?;
    fault_point(STEP, "renamed")?;
    durable::sync_directory(&to.pinned_directory())?;
    fault_point(STEP, "done")
}

pub(crate) fn temporary_beside(target: &Place) -> Place {
    target.sibling(format!(".{}.kctl-new", target.name().display()))
}

/// Deletes the temporary file that an agent left behind if it was killed during
/// [`ConfFile::replace`].
pub fn remove_leftover(path: &Path) {
    if let Ok(target) = Place::resolve(path) {
        // Usually there is none.
        let _ = temporary_beside(&target).remove();
    }
}

fn read_failure(path: &Path, error: &io::Error) -> Failure {
    let shown = path.display();
    match error.kind() {
        io::ErrorKind::NotFound => Failure::new(
            Code::CONF_MISSING,
            format!("{shown} does not exist; name the kong.conf that this node was started with"),
        ),
        _ => Failure::new(
            Code::CONF_UNREADABLE,
            format!("{shown} cannot be read ({error}); give the agent read access"),
        ),
    }
}
