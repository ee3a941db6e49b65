//! Creates, checks and locks the directory in which `--local` keeps its data (`KCTL_LOCAL_DIR`).
//! With `--local`, kctl needs no cluster: it runs a member and an agent itself.
//!
//! ```text
//! local.toml                where Kong is; the keys of an agent's configuration
//! lua/                      the plugins' files, which Kong loads
//! state/{member,agent}/     the daemons' data; only the owner can read it
//! state/log                 their log
//! state/unfinished          the command in progress, if a repeat must not do it twice
//! ```

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_client::plain_note;
use kctl_client::request::new_request_id;
use kctl_conf_editor::kong_conf::ensure_usable_lua_dir;
use kctl_host::directory_lock::{DirectoryLockFile, LOCK_FILE};
use kctl_host::durable::{make_directories, sorted_entries};
use kctl_host::guarded::{self, find_exposure};
use kctl_net::tls::write_private;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::runtime::BlockingPoller;

const VARIABLE: &str = "KCTL_LOCAL_DIR";
const HINT: &str =
    "set KCTL_LOCAL_DIR to a new directory that you may write and Kong's workers may read";
/// A longer log is replaced by a new one.
const MAX_LOG_BYTES: u64 = 4 << 20;
const WRITABLE_BY_OTHERS: u32 = 0o022;
const ROOT_UID: u32 = 0;
/// How long a command may take to exit, on a busy machine, after it has freed the directory.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const EXIT_POLL: Duration = Duration::from_millis(10);

/// The directory, locked against other commands.
#[derive(Debug)]
pub struct LocalDirectory {
    root: PathBuf,
    _lock: DirectoryLockFile,
}

/// The directory of `--local` that has this Lua directory, unless an agent has taken it over.
pub fn find_root_of(lua_dir: &Path) -> Option<&Path> {
    lua_dir
        .parent()
        .filter(|root| root.join("local.toml").exists() && root.join("state").exists())
}

/// `KCTL_LOCAL_DIR`, else the default for this user.
fn choose_root() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    if let Some(root) = variable(VARIABLE) {
        return Some(root);
    }
    if rustix::process::geteuid().is_root() {
        return Some("/var/lib/kctl-local".into());
    }
    let state_home = match variable("XDG_STATE_HOME") {
        Some(directory) => directory,
        None => std::env::home_dir()?.join(".local/state"),
    };
    Some(state_home.join("kctl"))
}

fn create_and_resolve(dir: &Path) -> io::Result<PathBuf> {
    let dir = std::path::absolute(dir)?;
    make_directories(&dir)?;
    dir.canonicalize()
}

fn directory_error(path: &Path, why: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::STATE_DIR,
        format!("cannot use {}: {why}", path.display()),
    )
    .hint(HINT)
}

/// Fails if kctl runs as root and another user can change the directory. That user could make root
/// run any executable, because local.toml has the path of `kong`. It only warns if the directory is
/// in use already, and just a parent of it is exposed.
fn check_exposure(root: &Path) -> Result<(), Fault> {
    let Some(exposure) = find_exposure(root) else {
        return Ok(());
    };
    let metadata = fs::symlink_metadata(root);
    if let Ok(metadata) = &metadata
        && metadata.uid() != ROOT_UID
    {
        return Err(other_owner_error(root, metadata.uid()));
    }

    let has_earlier_data = root.join("state").exists();
    let is_only_parent_exposed =
        metadata.is_ok_and(|metadata| metadata.mode() & WRITABLE_BY_OTHERS == 0);
    // Only warn: Kong already loads plugins from here, and the user must be able to remove them.
    if has_earlier_data && is_only_parent_exposed {
        plain_note!(
            "▲ {exposure}, so others can replace {}; give that directory to root alone",
            root.display()
        );
        return Ok(());
    }
    let hint = if has_earlier_data {
        "check its files, and close it with chmod go-w"
    } else {
        "unset KCTL_LOCAL_DIR, or set it to a directory that only root can change"
    };
    Err(directory_error(root, exposure).hint(hint))
}

fn other_owner_error(root: &Path, owner: u32) -> Fault {
    directory_error(root, format_args!("it belongs to user {owner}"))
        .hint("run the command as that user")
}

impl LocalDirectory {
    /// Creates the user's directory if it is missing.
    ///
    /// # Errors
    /// `STATE_DIR`, `LUA_DIR_UNUSABLE`, `DIRECTORY_NOT_EMPTY`.
    pub fn open() -> Result<Self, Fault> {
        let given = choose_root()
            .ok_or_else(|| Fault::new(Code::STATE_DIR, "there is no home directory").hint(HINT))?;
        check_exposure(&given)?;
        let root = create_and_resolve(&given).map_err(|error| directory_error(&given, error))?;
        let directory = Self::lock(&root)?;
        directory
            .check()
            .inspect_err(|_| directory.remove_if_empty())?;
        Ok(directory)
    }

    /// Waits until no other command uses the directory.
    ///
    /// # Errors
    /// `STATE_DIR`.
    pub fn lock(root: &Path) -> Result<Self, Fault> {
        let mut attempt = DirectoryLockFile::try_take(root);
        if let Err(TryLockError::WouldBlock) = attempt {
            plain_note!("… waiting for another command that uses {}", root.display());
            let keep_waiting = || true;
            attempt = DirectoryLockFile::take(root, keep_waiting);
        }
        let lock = attempt.map_err(|error| directory_error(root, io::Error::from(error)))?;
        let directory = Self {
            root: root.to_owned(),
            _lock: lock,
        };
        directory.wait_for_former_member();
        Ok(directory)
    }

    /// Waits until the previous command's member has unlocked its stores. That command unlocks this
    /// directory first, and the stores only when its process exits. If the wait times out, the new
    /// member reports the locked store.
    fn wait_for_former_member(&self) {
        let stores = fs::read_dir(self.member()).into_iter().flatten().flatten();
        for lock in stores.filter_map(|store| File::open(store.path().join("lock")).ok()) {
            BlockingPoller::every(EXIT_POLL)
                .for_at_most(EXIT_TIMEOUT)
                .until(|| !matches!(lock.try_lock(), Err(TryLockError::WouldBlock)));
        }
    }

    /// Checks that Kong can load from the path, that the user owns it, and that it is kctl's.
    fn check(&self) -> Result<(), Fault> {
        let root = &self.root;
        ensure_usable_lua_dir(
            root,
            "set KCTL_LOCAL_DIR to a path with only letters, digits, `-`, `_`, `.` and `/`",
        )?;

        // Only the owner may use the directory: the owner controls which code Kong runs, and could
        // not use files that another user creates there.
        let owner = fs::metadata(root)
            .map_err(|error| directory_error(root, error))?
            .uid();
        if owner != rustix::process::geteuid().as_raw() {
            return Err(other_owner_error(root, owner));
        }
        if self.has_foreign_data() {
            let message = format!(
                "{} has a `lua` or `state` that is not from --local",
                root.display()
            );
            return Err(Fault::new(Code::DIRECTORY_NOT_EMPTY, message).hint(HINT));
        }
        Ok(())
    }

    /// `--local` writes local.toml first, so it has created no `lua` or `state` without that file.
    fn has_foreign_data(&self) -> bool {
        if self.config().exists() {
            return false;
        }
        self.lua().exists() || self.state().exists()
    }

    /// Leaves no trace of a first command that failed before it stored anything.
    pub fn remove_if_empty(&self) {
        if self.has_only_lock_file() {
            let _best_effort = guarded::remove_file(&self.root.join(LOCK_FILE))
                .and_then(|()| fs::remove_dir(&self.root));
        }
    }

    fn has_only_lock_file(&self) -> bool {
        sorted_entries(&self.root)
            .iter()
            .all(|entry| entry.ends_with(LOCK_FILE))
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn config(&self) -> PathBuf {
        self.root.join("local.toml")
    }

    pub fn lua(&self) -> PathBuf {
        self.root.join("lua")
    }

    pub fn state(&self) -> PathBuf {
        self.root.join("state")
    }

    pub fn agent(&self) -> PathBuf {
        self.state().join("agent")
    }

    pub fn member(&self) -> PathBuf {
        self.state().join("member")
    }

    /// Stores the text of [`Self::config`], and creates what the daemons need.
    ///
    /// # Errors
    /// `STATE_DIR`.
    pub fn prepare(&self, config: &str) -> Result<(), Fault> {
        let prepare = || -> io::Result<()> {
            // Kong's workers must read the directory, but one from `mktemp -d` has mode 0700.
            if self.has_only_lock_file() {
                fs::set_permissions(&self.root, Permissions::from_mode(0o755))?;
            }
            if fs::read_to_string(self.config()).ok().as_deref() != Some(config) {
                write_private(&self.config(), config.as_bytes())?;
            }
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(self.state())
        };
        prepare().map_err(|error| directory_error(&self.root, error))
    }

    /// # Errors
    /// `STATE_DIR`.
    pub fn open_log(&self) -> Result<File, Fault> {
        let path = self.state().join("log");
        if fs::metadata(&path).is_ok_and(|log| log.len() > MAX_LOG_BYTES) {
            let _best_effort = fs::rename(&path, path.with_extension("old"));
        }
        File::options()
            .create(true)
            .append(true)
            .open(&path)
            .map_err(|error| directory_error(&path, error))
    }

    /// Stores and returns the request id of an undo or a removal. If the command is killed and
    /// repeated, it gets the same id, and so counts as a retry. Otherwise a second undo would take
    /// the first one back, and a second removal would fail.
    ///
    /// # Errors
    /// `STATE_DIR`.
    pub fn begin_command(&self, retry_key: &str) -> Result<String, Fault> {
        // The file has a line that identifies the command, followed by its request id.
        let path = self.unfinished_file();
        let first_line = format!("{retry_key}\n");
        let earlier_text = fs::read_to_string(&path).unwrap_or_default();
        let id = match earlier_text.strip_prefix(&first_line) {
            Some(earlier_id) => earlier_id.to_owned(),
            None => new_request_id(),
        };

        write_private(&path, format!("{first_line}{id}").as_bytes())
            .map_err(|error| directory_error(&path, error))?;
        Ok(id)
    }

    /// Forgets the request id. The user has seen the result, so the same command again is a new
    /// one.
    pub fn end_command(&self) {
        let _best_effort = fs::remove_file(self.unfinished_file());
    }

    fn unfinished_file(&self) -> PathBuf {
        self.state().join("unfinished")
    }
}
