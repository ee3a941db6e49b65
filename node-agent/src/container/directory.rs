//! `KCTL_DIR`: the only directory in which `run` itself writes.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use kctl_conf_editor::kong_conf::is_usable_lua_dir;
use kctl_net::tls::write_private;
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use rustix::fs::Access;

use super::install;
use crate::directory_lock::DirectoryLock;
use crate::durable::make_directories;
use crate::gateway::process::start_environment::Variables;
use crate::gateway::process::supervised::Stream;

const HINT: &str = "set KCTL_DIR to a writable directory that only this container uses";

#[derive(Debug)]
pub struct Directory(PathBuf);

impl Directory {
    /// Takes `KCTL_DIR`, else the directory of `copy-to` if it is writable, else one in the temporary directory.
    ///
    /// # Errors
    /// `STATE_DIR`, `LUA_DIR_UNUSABLE`.
    pub fn choose(variables: &Variables) -> Result<Self, Fault> {
        let given = variables
            .get("KCTL_DIR")
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from);
        let is_writable = |dir: &PathBuf| rustix::fs::access(dir, Access::WRITE_OK).is_ok();
        let root = match given.or_else(|| install::own_directory().filter(is_writable)) {
            Some(root) => std::path::absolute(&root).map_err(|error| failed(&root, &error))?,
            None => temporary()?,
        };

        if !is_usable_lua_dir(&root) {
            let message = format!(
                "{} cannot be used in Kong's `lua_package_path`",
                root.display()
            );
            return Err(Fault::new(Code::LUA_DIR_UNUSABLE, message)
                .hint("set KCTL_DIR to a path with only letters, digits, `-`, `_`, `.` and `/`"));
        }
        Ok(Self(root))
    }

    /// The directory of a `run` that has started a node with these variables, if that still runs.
    pub fn in_use(variables: &Variables) -> Option<Self> {
        let given = variables
            .get("KCTL_DIR")
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from);
        let hooked = variables
            .get(install::BASH_ENV)
            .and_then(|hook| Some(Path::new(hook).parent()?.to_owned()));
        let temporary = Some(temporary_root()).filter(|root| is_own(root).unwrap_or_default());
        let mut all = [given, install::own_directory(), hooked, temporary]
            .into_iter()
            .flatten()
            .map(Self);
        all.find(|directory| {
            directory.agent_config().is_file() && DirectoryLock::on(&[&directory.run()]).is_err()
        })
    }

    /// Creates the directory and keeps every other `run` out of it.
    ///
    /// # Errors
    /// `STATE_DIR`, `AGENT_RUNNING`.
    pub fn lock(&self) -> Result<DirectoryLock, Fault> {
        make_directories(&self.run()).map_err(|error| failed(&self.0, &error))?;
        DirectoryLock::on(&[&self.run()]).map_err(|fault| fault.hint(HINT))
    }

    /// Replaces a file. Only its owner can read it, because settings may be secrets.
    ///
    /// # Errors
    /// `STATE_DIR`.
    pub fn write(path: &Path, bytes: &[u8]) -> Result<(), Fault> {
        write_private(path, bytes).map_err(|error| failed(path, &error))
    }

    pub fn state(&self) -> PathBuf {
        self.0.join("state")
    }

    pub fn lua(&self) -> PathBuf {
        self.0.join("lua")
    }

    pub fn kong_conf(&self) -> PathBuf {
        self.run().join("kong.conf")
    }

    pub fn agent_config(&self) -> PathBuf {
        self.run().join("agent.toml")
    }

    pub fn copy_of(&self, stream: Stream) -> PathBuf {
        self.run().join(match stream {
            Stream::Output => "stdout.log",
            Stream::Error => "stderr.log",
        })
    }

    /// Holds the files that every start writes anew.
    fn run(&self) -> PathBuf {
        self.0.join("run")
    }
}

fn temporary_root() -> PathBuf {
    std::env::temp_dir().join("kctl")
}

/// Any user can create a directory there, and its owner could replace the code that Kong runs.
fn temporary() -> Result<PathBuf, Fault> {
    let root = temporary_root();
    match make_directories(&root).and_then(|()| is_own(&root)) {
        Ok(true) => Ok(root),
        Ok(false) => Err(failed(
            &root,
            &io::Error::other("it is not a directory of this user"),
        )),
        Err(error) => Err(failed(&root, &error)),
    }
}

fn is_own(directory: &Path) -> io::Result<bool> {
    let found = fs::symlink_metadata(directory)?;
    Ok(found.is_dir() && found.uid() == rustix::process::geteuid().as_raw())
}

fn failed(path: &Path, error: &io::Error) -> Fault {
    Fault::new(
        Code::STATE_DIR,
        format!("cannot write to {}: {error}", path.display()),
    )
    .hint(HINT)
}
