//! Reads a node's configuration file, with a clear error for every problem. The module `write`
//! replaces it.
//!
//! The agent may be root while Kong's user owns the directory. So all access goes through a
//! [`GuardedPath`], which pins that directory and knows whether another user could have planted a link.

mod write;

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kctl_conf_editor::dialect::Grammar;
use kctl_conf_editor::kong_conf::{MAX_BYTES, WrongFileKind, too_large};
use kctl_conf_editor::node_conf::NodeConf;
use kctl_host::guarded::GuardedPath;
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;
use rustix::process::{getegid, geteuid};

use crate::identity::{IdentitySource, KongIdentity};

/// First line of a kong.conf that kctl creates because there was none.
const NEW_FILE_TEXT: &[u8] = b"# Created by kctl: this node had no kong.conf. \
    KONG_... variables in Kong's start environment override it.\n";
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
    /// The file's path, after following symbolic links.
    target: PathBuf,
    /// The file's guarded path and its metadata when it was read; `None` if it is new.
    origin: Option<(GuardedPath, fs::Metadata)>,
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
        let failed = |error| read_failure(path, &error);
        let place = GuardedPath::resolve(path).map_err(failed)?;
        let metadata = place.metadata().map_err(failed)?;
        check_kind_and_size(path, &metadata)?;

        let mut text = Vec::new();
        let file = place.open().map_err(failed)?;
        // Take the metadata of the opened file, in case the path was replaced since the check.
        let metadata = file.metadata().map_err(failed)?;
        // One more byte lets the parser reject a file that has grown too large since the check.
        file.take(MAX_BYTES as u64 + 1)
            .read_to_end(&mut text)
            .map_err(failed)?;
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
    pub fn resolved_place(&self) -> Option<&GuardedPath> {
        self.origin.as_ref().map(|(place, _)| place)
    }

    /// Checks that Kong's user may read the file. Otherwise that user could put a private file of
    /// root in the place of kong.conf, and let the agent read it. `find_kong_user` is
    /// called only if such a swap is possible.
    ///
    /// # Errors
    /// `CONF_UNREADABLE`.
    pub fn check_readable_by(
        &self,
        find_kong_user: impl FnOnce() -> Arc<KongIdentity>,
    ) -> Result<(), Failure> {
        let Some((place, metadata)) = &self.origin else {
            return Ok(());
        };
        // Another user can swap the file by changing a directory, or a link, on its path.
        let can_be_swapped = place.exposure().is_some() || place.has_foreign_link();
        if !can_be_swapped {
            return Ok(());
        }
        let kong_user = find_kong_user();
        // Skip the check if Kong's user is only a guess, and no link of another user leads here.
        // The agent may have to edit a file that only root can read before Kong starts.
        if kong_user.source == IdentitySource::Guess && !place.has_foreign_link() {
            return Ok(());
        }
        place
            .check_readable(metadata, &kong_user.rights)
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
        match file.wrong_file_kind() {
            Some(kind) => Err(kind.error(path)),
            None => Ok(file),
        }
    }

    /// The kind of the file, if it is not a kong.conf.
    pub fn wrong_file_kind(&self) -> Option<WrongFileKind> {
        match self.conf {
            NodeConf::Conf(_) => WrongFileKind::of(&self.text),
            // The test does not apply to the kong.yml of an old Kong.
            _ => None,
        }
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
}

pub(crate) fn temporary_beside(target: &GuardedPath) -> GuardedPath {
    target.sibling(format!(".{}.kctl-new", target.name().display()))
}

/// Deletes the temporary file that an agent left behind if it was killed during
/// [`ConfFile::replace`].
pub fn remove_leftover(path: &Path) {
    if let Ok(target) = GuardedPath::resolve(path) {
        // Usually there is none.
        let _ = temporary_beside(&target).remove();
    }
}

fn check_kind_and_size(path: &Path, metadata: &fs::Metadata) -> Result<(), Failure> {
    let shown = path.display();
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
    Ok(())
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
