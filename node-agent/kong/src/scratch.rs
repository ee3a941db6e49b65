//! Runs Kong's commands in a temporary prefix instead of the node's real one: to render a
//! configuration, to test a list of plugins, or to start a *scratch Kong* for a moment. None of
//! that touches the running Kong.
//!
//! The prefix has a short path, because Kong creates unix sockets in it. Only the users of Kong's
//! master and workers can enter it. Dropping it deletes it and ends every process in it.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod cpu;
mod directory;
mod isolation;
mod kong;
pub mod launcher;
mod listeners;
pub mod memory;
pub mod preflight;
pub mod reaper;
pub mod rehearsal;
mod settings;
pub mod share;

use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use kctl_conf_editor::kong_conf::KongConf;
use kctl_host::disk;
use kctl_host::rights::Rights;
use kctl_protocol::codes::Code;
use kctl_protocol::runtime::Poller;
use kctl_protocol::spec::Failure;
use rustix::process::{Pid, Signal, kill_process_group};
use sha2::{Digest as _, Sha256};

use self::directory::PrivateDirectory;
use self::reaper::Reaper;
use crate::conf::rendered;
use crate::environment::{self, Environment};
use crate::installation::cli::{CommandOutput, KongCli};
use crate::process::{self, ProcessTree, signal};

/// A killed process ends only after its current system call.
const STOP_LIMIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The directory that Kong gets as its prefix.
const PREFIX_DIR: &str = "p";
/// The directory for files that a command writes outside its prefix.
const OUTPUT_DIR: &str = "o";
const LMDB_PATH_KEY: &str = "lmdb_environment_path";

#[derive(Debug)]
pub struct Scratch {
    directory: PrivateDirectory,
    /// The user and groups with which Kong's commands run. `rights.act` runs a closure as that
    /// user.
    rights: Rights,
    /// A process that cleans up the directory and its Kong if this process is killed.
    _reaper: Option<Reaper>,
}

/// The text with which the names of a node's scratch directories begin. It is derived from the
/// node's real `prefix`, so that an agent recognizes its own directories.
fn directory_name_start(prefix: &Path) -> String {
    let digest = hex::encode(Sha256::digest(prefix.as_os_str().as_encoded_bytes()));
    format!("kctl-{}-", &digest[..8])
}

impl Scratch {
    /// Creates a scratch prefix for the node whose prefix is `prefix`, and for the user of `cli`.
    ///
    /// # Errors
    /// `SCRATCH_FAILED`.
    pub fn new(prefix: &Path, cli: &KongCli) -> Result<Self, Failure> {
        Self::create(prefix, cli.identity.rights.clone()).map_err(scratch_failure)
    }

    fn create(prefix: &Path, rights: Rights) -> io::Result<Self> {
        let directory = PrivateDirectory::create(&directory_name_start(prefix))?;
        directory.create_subdirectory_for(PREFIX_DIR, &rights)?;
        directory.create_subdirectory_for(OUTPUT_DIR, &rights)?;
        directory.admit(std::slice::from_ref(&rights))?;
        Ok(Self {
            _reaper: Reaper::start(directory.path()),
            directory,
            rights,
        })
    }

    /// As [`Self::new`], for a command that runs nginx: with links to the files that a custom
    /// nginx template needs in its prefix.
    ///
    /// # Errors
    /// `SCRATCH_FAILED`.
    pub fn for_nginx(prefix: &Path, cli: &KongCli) -> Result<Self, Failure> {
        let scratch = Self::new(prefix, cli)?;
        let Some(template) = &cli.template else {
            return Ok(scratch);
        };
        let link_all = || {
            isolation::find_user_files(&template.prefix)
                .iter()
                .try_for_each(|file| scratch.link(&template.prefix, file))
        };
        scratch.rights.act(link_all).map_err(scratch_failure)?;
        Ok(scratch)
    }

    /// Lets nginx's workers enter the directory. They run as another user only if the master is
    /// root. `directive` is the value of nginx's `user`.
    fn admit_workers(&self, cli: &KongCli, directive: Option<&str>) -> Result<(), Failure> {
        let is_master_root = self.rights.user == 0;
        if !is_master_root {
            return Ok(());
        }
        let mut users = vec![cli.identity.worker_rights(directive)];
        // That user may be wrong if nginx was built with another default. So also admit the user
        // that the workers of the node's Kong really have.
        if let Some(node_kong) = cli.node_prefix.as_deref().and_then(ProcessTree::of) {
            users.extend(node_kong.workers_rights());
        }
        // This replaces the list of admitted users. The master is root, and needs no entry in it.
        self.directory.admit(&users).map_err(scratch_failure)
    }

    /// Links `file` of the prefix `from` into this prefix. Unlike a copy, a link keeps a private
    /// key under the permissions that its owner gave it.
    #[expect(clippy::disallowed_methods, reason = "it runs with Kong's rights")]
    fn link(&self, from: &Path, file: &Path) -> io::Result<()> {
        let target = self.prefix().join(file);
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        match symlink(from.join(file), target) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            linked => linked,
        }
    }

    pub fn prefix(&self) -> PathBuf {
        self.directory.path().join(PREFIX_DIR)
    }

    /// Writes a file that only the user of Kong's commands can read, because a kong.conf has
    /// passwords in it.
    ///
    /// # Errors
    /// `SCRATCH_FAILED`.
    pub fn write(&self, name: &str, text: &[u8]) -> Result<PathBuf, Failure> {
        self.directory
            .write(name, text, &self.rights)
            .map_err(scratch_failure)
    }

    /// The entry of a Lua path that finds the files of [`Self::write`].
    pub(crate) fn lua_path(&self) -> PathBuf {
        self.directory.path().join("?.lua")
    }

    /// A path at which one of Kong's commands can create a file.
    pub fn output(&self, name: &str) -> PathBuf {
        self.directory.path().join(OUTPUT_DIR).join(name)
    }

    /// Runs a command that starts no Kong, such as `prepare`, with all the node's settings: the
    /// text `conf` and `environment`.
    ///
    /// Such a command opens Kong's LMDB database, and deletes it if another version of Kong created
    /// it. So if the node's LMDB has an absolute path, the command gets a temporary one instead.
    /// Afterwards, the node's path is written back into the rendered files, so that they can be
    /// compared with the real ones.
    ///
    /// # Errors
    /// `SCRATCH_FAILED`, and those of [`KongCli::run`].
    pub async fn run(
        &self,
        cli: &KongCli,
        command: &[&str],
        conf: &[u8],
        environment: &Environment,
        limit: Duration,
    ) -> Result<CommandOutput, Failure> {
        let node_lmdb = find_absolute_lmdb_path(cli, conf, environment);
        let scratch_lmdb = self.output("lmdb").to_string_lossy().into_owned();
        let mut environment = environment.clone();
        if node_lmdb.is_some() {
            environment.insert(environment::variable(LMDB_PATH_KEY), scratch_lmdb.clone());
        }

        let file = self.write("kong.conf", conf)?;
        let file = file.to_string_lossy();
        let prefix = self.prefix().to_string_lossy().into_owned();
        let args = [command, &["-c", &file, "-p", &prefix]].concat();
        let output = cli.run(&args, &environment, limit).await?;

        if let Some(node_lmdb) = node_lmdb {
            let restore = || self.replace_rendered(&scratch_lmdb, &node_lmdb);
            self.rights.act(restore).map_err(scratch_failure)?;
        }
        Ok(output)
    }

    /// Replaces `from` by `to` in the files that Kong has rendered here.
    #[expect(clippy::disallowed_methods, reason = "it runs with Kong's rights")]
    fn replace_rendered(&self, from: &str, to: &str) -> io::Result<()> {
        for entry in list_entries(self.prefix()) {
            let is_rendered = entry
                .file_name()
                .to_str()
                .is_some_and(|name| name == ".kong_env" || rendered::is_rendered_by_kong(name));
            if is_rendered
                && let Some(text) = rendered::read(&entry.path())
                && text.contains(from)
            {
                fs::write(entry.path(), text.replace(from, to))?;
            }
        }
        Ok(())
    }

    /// Kills a Kong that runs in it, and waits for the end of its master. It has no clients and
    /// nothing to save.
    pub async fn stop(&self) {
        kill_all(&self.prefix());
        Poller::every(POLL_INTERVAL)
            .for_at_most(STOP_LIMIT)
            .until(|| ProcessTree::of(&self.prefix()).is_none())
            .await;
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        kill_all(&self.prefix());
    }
}

/// The node's LMDB path, if it is absolute. A relative one stays inside the scratch prefix.
fn find_absolute_lmdb_path(
    cli: &KongCli,
    conf: &[u8],
    environment: &Environment,
) -> Option<String> {
    let variable = environment::variable(LMDB_PATH_KEY);
    let path = match environment.get(&variable).or(cli.variables.get(&variable)) {
        Some(path) => path.clone(),
        None => KongConf::parse(conf).ok()?.get(LMDB_PATH_KEY)?,
    };
    path.starts_with('/').then_some(path)
}

/// Deletes the scratch prefixes that a killed agent left behind, with their processes. Deletes only
/// directories of the agent's or Kong's own user, because any user can create one with such a name.
#[expect(
    clippy::disallowed_methods,
    reason = "`remove_dir_all` follows no link"
)]
pub fn remove_leftovers(prefix: &Path) {
    let directory_name_start = directory_name_start(prefix);
    let owners = list_trusted_owners(prefix);

    for entry in list_entries(std::env::temp_dir()) {
        let name = entry.file_name();
        if !name.to_string_lossy().starts_with(&directory_name_start) {
            continue;
        }
        let is_own_directory = fs::symlink_metadata(entry.path())
            .is_ok_and(|metadata| metadata.is_dir() && owners.contains(&metadata.uid()));
        if !is_own_directory {
            continue;
        }

        kill_all(&entry.path().join(PREFIX_DIR));
        if let Err(error) = fs::remove_dir_all(entry.path()) {
            tracing::warn!(
                %error,
                path = %entry.path().display(),
                "cannot delete a scratch prefix"
            );
        }
    }
}

/// The entries of a directory, as far as they can be read.
fn list_entries(directory: PathBuf) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// The uids of the agent, of the owner of the node's `prefix`, and of its running master.
fn list_trusted_owners(prefix: &Path) -> Vec<u32> {
    let mut owners = vec![rustix::process::geteuid().as_raw()];
    owners.extend(ProcessTree::of(prefix).map(|tree| tree.rights.user));
    owners.extend(fs::metadata(prefix).map(|metadata| metadata.uid()));
    owners
}

/// Kills the Kong that runs in the scratch prefix `prefix`, with all its children.
fn kill_all(prefix: &Path) {
    // A symbolic link could lead to the real prefix, whose Kong must not be killed.
    let is_real_directory = fs::symlink_metadata(prefix).is_ok_and(|metadata| metadata.is_dir());
    let was_started = prefix.join("pids/nginx.pid").exists();
    if is_real_directory
        && was_started
        && let Some(tree) = ProcessTree::of(prefix)
    {
        kill_with_children(tree.master.pid);
    }
}

fn kill_with_children(parent: i32) {
    // List the children first, because they lose their parent when it ends.
    let children = process::descendants(parent);
    signal(parent, Signal::KILL);
    // A process that is still starting may have forked since, so kill its process group too.
    if let Some(group) = Pid::from_raw(parent) {
        let _group_may_be_empty = kill_process_group(group, Signal::KILL);
    }
    for pid in children {
        signal(pid, Signal::KILL);
    }
}

#[expect(clippy::disallowed_methods, reason = "it reads variables")]
fn scratch_failure(error: io::Error) -> Failure {
    let directory = std::env::temp_dir();
    let message = format!(
        "cannot create a scratch prefix in {} ({error}); make room there or set TMPDIR",
        directory.display()
    );
    let code = if disk::is_full(&error) {
        Code::DISK_FULL
    } else {
        Code::SCRATCH_FAILED
    };
    Failure::new(code, message)
}

/// Ports on loopback that were free a moment ago, all different.
pub fn free_ports<const N: usize>() -> Result<[u16; N], Failure> {
    // Keep every listener open until the end, or the kernel could choose a port twice.
    let mut listeners = Vec::with_capacity(N);
    let mut ports = [0; N];
    for port in &mut ports {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(scratch_failure)?;
        *port = listener.local_addr().map_err(scratch_failure)?.port();
        listeners.push(listener);
    }
    Ok(ports)
}
