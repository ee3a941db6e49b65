//! `KCTL_LOCAL_DIR`: all that `--local` keeps.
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

use kctl_conf_editor::dialect::Dialect;
use kctl_conf_editor::kong_conf::is_usable_lua_dir;
use kctl_net::tls::write_private;
use kctl_node_agent::directory_lock::{LOCK_FILE, LockFile};
use kctl_node_agent::durable::{make_directories, sorted_entries};
use kctl_node_agent::gateway::conf::file::ConfFile;
use kctl_node_agent::guarded::{self, find_exposure};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::cli::{Command, ConfigCommand, PluginCommand};

const VARIABLE: &str = "KCTL_LOCAL_DIR";
const HINT: &str =
    "set KCTL_LOCAL_DIR to a new directory that you may write and Kong's workers may read";
/// A longer log is replaced by a new one.
const LOG_BYTES: u64 = 4 << 20;

/// The directory, locked against other commands.
#[derive(Debug)]
pub struct Directory {
    root: PathBuf,
    _lock: LockFile,
}

/// The Lua directories of kctl that a kong.conf names.
pub fn lua_dirs_in(conf: &Path) -> Vec<PathBuf> {
    let file = ConfFile::read(conf, Dialect::default().grammar).ok();
    let path = file
        .and_then(|file| file.conf.get("lua_package_path"))
        .unwrap_or_default();
    let link_dirs = path
        .split(';')
        .filter_map(|entry| Path::new(entry.trim().strip_suffix("/?.lua")?).parent());
    let dirs = link_dirs
        .filter(|all| all.ends_with("gen"))
        .filter_map(Path::parent);
    dirs.filter(|dir| dir.join("store").is_dir())
        .map(Path::to_owned)
        .collect()
}

/// The directory of `--local` that has this Lua directory, unless an agent has taken it over.
pub fn around(lua_dir: &Path) -> Option<&Path> {
    lua_dir
        .parent()
        .filter(|root| root.join("local.toml").exists() && root.join("state").exists())
}

fn chosen() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let own =
        || variable("XDG_STATE_HOME").or_else(|| Some(std::env::home_dir()?.join(".local/state")));
    match variable(VARIABLE) {
        None if rustix::process::geteuid().is_root() => Some("/var/lib/kctl-local".into()),
        None => Some(own()?.join("kctl")),
        given => given,
    }
}

fn failed(path: &Path, why: impl std::fmt::Display) -> Fault {
    Fault::new(
        Code::STATE_DIR,
        format!("cannot use {}: {why}", path.display()),
    )
    .hint(HINT)
}

/// Root runs what the directory names, so no other user may be able to change it.
fn check_exposure(root: &Path) -> Result<(), Fault> {
    let Some(exposure) = find_exposure(root) else {
        return Ok(());
    };
    let found = fs::symlink_metadata(root);
    if let Some(other) = found
        .as_ref()
        .ok()
        .map(|found| found.uid())
        .filter(|user| *user != 0)
    {
        return Err(belongs_to(root, other));
    }
    let is_used = root.join("state").exists();
    // Kong loads plugins from it already, and their removal must work.
    if is_used && found.is_ok_and(|found| found.mode() & 0o022 == 0) {
        eprintln!(
            "▲ {exposure}, so others can replace {}; give that directory to root alone",
            root.display()
        );
        return Ok(());
    }
    let hint = if is_used {
        "check its files, and close it with chmod go-w"
    } else {
        "unset KCTL_LOCAL_DIR, or set it to a directory that only root can change"
    };
    Err(failed(root, exposure).hint(hint))
}

fn belongs_to(root: &Path, owner: u32) -> Fault {
    failed(root, format_args!("it belongs to user {owner}")).hint("run the command as that user")
}

impl Directory {
    /// Creates the user's directory if it is missing.
    ///
    /// # Errors
    /// `STATE_DIR`, `LUA_DIR_UNUSABLE`, `DIRECTORY_NOT_EMPTY`.
    pub fn open() -> Result<Self, Fault> {
        let given = chosen()
            .ok_or_else(|| Fault::new(Code::STATE_DIR, "there is no home directory").hint(HINT))?;
        check_exposure(&given)?;
        let root = std::path::absolute(&given)
            .and_then(|root| make_directories(&root).and_then(|()| root.canonicalize()));
        let directory = Self::lock(&root.map_err(|error| failed(&given, error))?)?;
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
        let mut taken = LockFile::try_take(root);
        if let Err(TryLockError::WouldBlock) = taken {
            eprintln!("… waiting for another command that uses {}", root.display());
            taken = LockFile::take(root, || true);
        }
        let lock = taken.map_err(|error| failed(root, io::Error::from(error)))?;
        Ok(Self {
            root: root.to_owned(),
            _lock: lock,
        })
    }

    fn check(&self) -> Result<(), Fault> {
        let root = &self.root;
        if !is_usable_lua_dir(root) {
            let message = format!(
                "{} cannot be used in Kong's `lua_package_path`",
                root.display()
            );
            return Err(Fault::new(Code::LUA_DIR_UNUSABLE, message).hint(
                "set KCTL_LOCAL_DIR to a path with only letters, digits, `-`, `_`, `.` and `/`",
            ));
        }

        // Its owner decides which code Kong runs, and could not use the files of another user.
        let owner = fs::metadata(root)
            .map_err(|error| failed(root, error))?
            .uid();
        if owner != rustix::process::geteuid().as_raw() {
            return Err(belongs_to(root, owner));
        }
        if !self.config().exists() && (self.lua().exists() || self.state().exists()) {
            let message = format!(
                "{} has a `lua` or `state` that is not from --local",
                root.display()
            );
            return Err(Fault::new(Code::DIRECTORY_NOT_EMPTY, message).hint(HINT));
        }
        Ok(())
    }

    pub fn remove_if_empty(&self) {
        if self.is_empty() {
            let _kept = guarded::remove_file(&self.root.join(LOCK_FILE))
                .and_then(|()| fs::remove_dir(&self.root));
        }
    }

    fn is_empty(&self) -> bool {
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
            // `mktemp -d` closes a directory to Kong's workers.
            if self.is_empty() {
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
        prepare().map_err(|error| failed(&self.root, error))
    }

    /// # Errors
    /// `STATE_DIR`.
    pub fn log(&self) -> Result<File, Fault> {
        let path = self.state().join("log");
        if fs::metadata(&path).is_ok_and(|log| log.len() > LOG_BYTES) {
            let _kept = fs::rename(&path, path.with_extension("old"));
        }
        File::options()
            .create(true)
            .append(true)
            .open(&path)
            .map_err(|error| failed(&path, error))
    }

    /// Gives the repeat of a killed command the request id of its first run. A second undo would take the first one back, and a
    /// second removal would fail.
    ///
    /// # Errors
    /// `STATE_DIR`.
    pub fn begin(&self, command: &mut Command) -> Result<(), Fault> {
        let (what, flow) = match command {
            Command::Plugin(PluginCommand::Undo(args)) => (
                format!("undo {} {:?} {:?}", args.name, args.to, args.rollout),
                &mut args.flow,
            ),
            Command::Plugin(PluginCommand::Remove(args)) => {
                let removal = &mut args.removal;
                (
                    format!(
                        "remove {:?} {:?} {:?}",
                        removal.names, args.step, removal.rollout
                    ),
                    &mut removal.flow,
                )
            }
            Command::Config(ConfigCommand::Undo(args)) => {
                (format!("config undo {:?}", args.to), &mut args.flow)
            }
            _ => return Ok(()),
        };
        if flow.dry_run || flow.request_id.is_some() {
            return Ok(());
        }

        let path = self.unfinished();
        let what = format!("{what} {:?}\n", flow.reason);
        let earlier = fs::read_to_string(&path)
            .ok()
            .and_then(|text| Some(text.strip_prefix(&what)?.to_owned()));
        let id = flow
            .request_id
            .insert(earlier.unwrap_or_else(|| uuid::Uuid::now_v7().to_string()));
        write_private(&path, format!("{what}{id}").as_bytes()).map_err(|error| failed(&path, error))
    }

    /// The user has seen how things are now, so the next command is a new one.
    pub fn end(&self) {
        let _none = fs::remove_file(self.unfinished());
    }

    fn unfinished(&self) -> PathBuf {
        self.state().join("unfinished")
    }
}
