//! `KCTL_DIR`: the only directory of a container in which `kctl node-agent run` itself writes.
//!
//! ```text
//! state/   the agent's state directory
//! lua/     plugin files
//! run/     written anew at every start: kong.conf, agent.toml, copies of Kong's output
//! ```

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use kctl_conf_editor::kong_conf::ensure_usable_lua_dir;
use kctl_host::directory_lock::DirectoryLock;
use kctl_host::durable::make_directories;
use kctl_kong::environment::Variables;
use kctl_kong::process::supervised::Stream;
use kctl_net::tls::write_private;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use rustix::fs::Access;

use super::install;

const HINT: &str = "set KCTL_DIR to a writable directory that only this container uses";

#[derive(Debug)]
pub struct ContainerDirectory {
    root: PathBuf,
}

impl ContainerDirectory {
    /// Takes the first of these: `KCTL_DIR`; the directory into which `kctl node-agent copy-to` has
    /// put this executable, if it is writable; `kctl` in the temporary directory.
    ///
    /// # Errors
    /// `STATE_DIR`, `LUA_DIR_UNUSABLE`.
    pub fn choose(variables: &Variables) -> Result<Self, Fault> {
        let configured_dir = configured_root(variables);
        let is_writable = |dir: &PathBuf| rustix::fs::access(dir, Access::WRITE_OK).is_ok();
        let root = match configured_dir.or_else(|| install::own_directory().filter(is_writable)) {
            Some(root) => std::path::absolute(&root).map_err(|error| write_fault(&root, &error))?,
            None => create_temporary_root()?,
        };

        ensure_usable_lua_dir(
            &root,
            "set KCTL_DIR to a path with only letters, digits, `-`, `_`, `.` and `/`",
        )?;
        Ok(Self { root })
    }

    /// Finds the directory of a running `kctl node-agent run`, from the container's `variables`.
    /// The caller may be another copy of kctl, so this tries every place that [`Self::choose`] may
    /// have taken.
    pub fn find_in_use(variables: &Variables) -> Option<Self> {
        let candidates = [
            configured_root(variables),
            install::own_directory(),
            find_start_script_dir(variables),
            find_own_temporary_root(),
        ];
        candidates
            .into_iter()
            .flatten()
            .map(|root| Self { root })
            .find(Self::is_in_use)
    }

    /// Whether a `run` has written its files here, and still holds the lock.
    fn is_in_use(&self) -> bool {
        self.agent_config().is_file() && DirectoryLock::acquire(&[&self.run_dir()]).is_err()
    }

    /// Creates the directory and keeps every other `run` out of it.
    ///
    /// # Errors
    /// `STATE_DIR`, `AGENT_RUNNING`.
    pub fn lock(&self) -> Result<DirectoryLock, Fault> {
        make_directories(&self.run_dir()).map_err(|error| write_fault(&self.root, &error))?;
        DirectoryLock::acquire(&[&self.run_dir()]).map_err(|fault| fault.hint(HINT))
    }

    /// Replaces a file. Only its owner can read it, because settings may be secrets.
    ///
    /// # Errors
    /// `STATE_DIR`.
    pub fn write(path: &Path, bytes: &[u8]) -> Result<(), Fault> {
        write_private(path, bytes).map_err(|error| write_fault(path, &error))
    }

    pub fn state(&self) -> PathBuf {
        self.root.join("state")
    }

    pub fn lua(&self) -> PathBuf {
        self.root.join("lua")
    }

    pub fn kong_conf(&self) -> PathBuf {
        self.run_dir().join("kong.conf")
    }

    pub fn agent_config(&self) -> PathBuf {
        self.run_dir().join("agent.toml")
    }

    /// The file with the copy of one of Kong's standard streams.
    pub fn copy_of(&self, stream: Stream) -> PathBuf {
        self.run_dir().join(match stream {
            Stream::Output => "stdout.log",
            Stream::Error => "stderr.log",
        })
    }

    /// Holds the files that every start writes anew.
    fn run_dir(&self) -> PathBuf {
        self.root.join("run")
    }
}

fn configured_root(variables: &Variables) -> Option<PathBuf> {
    variables
        .get("KCTL_DIR")
        .filter(|dir| !dir.is_empty())
        .map(PathBuf::from)
}

/// `BASH_ENV` may name the start script that `copy-to` has put beside its executable.
fn find_start_script_dir(variables: &Variables) -> Option<PathBuf> {
    let script = variables.get(install::BASH_ENV)?;
    Path::new(script).parent().map(Path::to_path_buf)
}

fn find_own_temporary_root() -> Option<PathBuf> {
    let root = temporary_root();
    let is_own = is_owned_by_this_user(&root).unwrap_or(false);
    is_own.then_some(root)
}

fn temporary_root() -> PathBuf {
    std::env::temp_dir().join("kctl")
}

/// Creates the root in the temporary directory, and checks that it belongs to this user. Any user
/// can create a directory there, and its owner could replace the code that Kong runs.
fn create_temporary_root() -> Result<PathBuf, Fault> {
    let root = temporary_root();
    match make_directories(&root).and_then(|()| is_owned_by_this_user(&root)) {
        Ok(true) => Ok(root),
        Ok(false) => Err(write_fault(
            &root,
            &io::Error::other("it is not a directory of this user"),
        )),
        Err(error) => Err(write_fault(&root, &error)),
    }
}

fn is_owned_by_this_user(directory: &Path) -> io::Result<bool> {
    let metadata = fs::symlink_metadata(directory)?;
    Ok(metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw())
}

pub(super) fn write_fault(path: &Path, error: &io::Error) -> Fault {
    Fault::new(
        Code::STATE_DIR,
        format!("cannot write to {}: {error}", path.display()),
    )
    .hint(HINT)
}
