//! The plugin servers of releases in Go. The workers of each reload have their own (I23).
//!
//! ```text
//! <lua_dir>/run/<id>/kctl-keeper       a copy of kctl; see [`keeper`]
//!                    server.json       the release, and the user of its server
//!                    variables.json    its variables; only that user can read them
//!                    workers.json      the workers that may use it; see [`Clients`]
//!                    s/                belongs to that user: NAME.socket, output.log, exits.json
//! ```
//!
//! This home is all that a server needs, so it runs without an agent, and without the kctl that set it up. Root reads
//! only `server.json` as instructions, and follows no link in `s/`.

mod clients;
mod control;
pub mod keeper;
mod keeper_copy;
mod output;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, fchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kctl_conf_editor::dialect::KongVersion;
use kctl_conf_editor::kong_conf::servers::ServerSettings;
use kctl_shared::codes::Code;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Architecture, DUMP, Failure};
use serde::{Deserialize, Serialize};

use crate::directory_lock::stays_locked;
use crate::durable::{make_directories, read_json, sync_directory};
use crate::guarded;
use crate::packages;
use crate::rights::Rights;
pub use clients::Clients;
pub use control::START;
pub use output::Exits;

const HOMES: &str = "run";
const RECORD: &str = "server.json";
const VARIABLES: &str = "variables.json";
/// Hexadecimal digits of the digest that name the first home of a release.
const ID: usize = 12;
/// Further homes keep so many of them, and end with four random ones. So the socket's path does not grow.
const RELEASE_IN_ID: usize = 8;
/// Bytes of the path of a socket.
const MAX_SOCKET: usize = 107;
/// Kong 3.1 to 3.4 use only servers that have a start command. Kong runs this one again when it ends.
/// It closes its output, because an old worker that reads from it would stay for another ten seconds.
const IDLE_START: &str = "sleep 86400 >/dev/null 2>&1";

pub type Variables = BTreeMap<String, String>;

/// The user of Kong's workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub id: u32,
    pub group: u32,
    pub groups: BTreeSet<u32>,
}

impl User {
    pub fn new(id: u32, group: u32, groups: impl IntoIterator<Item = u32>) -> Self {
        Self {
            id,
            group,
            groups: groups.into_iter().chain([group]).collect(),
        }
    }

    /// Whether it may connect to the socket of a server that runs as `other`.
    pub fn can_reach(&self, other: &Self) -> bool {
        [0, other.id].contains(&self.id)
    }
}

impl From<Rights> for User {
    fn from(rights: Rights) -> Self {
        Self::new(rights.user, rights.group, rights.groups)
    }
}

/// The content of `server.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    plugin: PluginName,
    digest: Digest,
    /// `None` on a control plane, which runs no server.
    user: Option<User>,
    /// Kong's prefix.
    #[serde(default)]
    prefix: Option<PathBuf>,
}

/// One server of a release, whether it exists or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    pub plugin: PluginName,
    pub digest: Digest,
    lua_dir: PathBuf,
    id: String,
}

impl Server {
    /// The first server of a release.
    pub fn new(lua_dir: &Path, plugin: &PluginName, digest: Digest) -> Self {
        Self {
            plugin: plugin.clone(),
            digest,
            lua_dir: lua_dir.to_owned(),
            id: digest.hex()[..ID].to_owned(),
        }
    }

    /// Another server of the same release, which does not exist yet.
    #[must_use]
    pub fn successor(&self) -> Self {
        loop {
            let id = format!(
                "{}{:04x}",
                &self.digest.hex()[..RELEASE_IN_ID],
                rand::random::<u16>()
            );
            let successor = Self { id, ..self.clone() };
            if !successor.home().exists() {
                return successor;
            }
        }
    }

    /// The server of the same release in `home`, if that is one of its homes. Others may have deleted it.
    pub fn sibling_at(&self, home: &Path) -> Option<Self> {
        let sibling = Self {
            id: home.file_name()?.to_str()?.to_owned(),
            ..self.clone()
        };
        let is_of_release = match Self::at(home) {
            Some(found) => found == sibling,
            None => sibling.id.starts_with(&self.digest.hex()[..RELEASE_IN_ID]),
        };
        (is_of_release && sibling.home() == home).then_some(sibling)
    }

    /// The server that is set up in `home`.
    pub fn at(home: &Path) -> Option<Self> {
        let Record { plugin, digest, .. } = read_json(&home.join(RECORD))?;
        let lua_dir = home.parent()?.parent()?.to_owned();
        Some(Self {
            plugin,
            digest,
            lua_dir,
            id: home.file_name()?.to_str()?.to_owned(),
        })
    }

    /// The server whose query command this is, if it is one of kctl's and is set up.
    pub fn of_query(command: &str) -> Option<Self> {
        Self::at(&Self::home_in_query(command)?)
    }

    /// The home that a query command of kctl's names.
    pub fn home_in_query(command: &str) -> Option<PathBuf> {
        let program = shlex::split(command)?
            .into_iter()
            .next()
            .map(PathBuf::from)?;
        if program.ends_with(keeper::PROGRAM) {
            program.parent().map(Path::to_owned)
        } else {
            None
        }
    }

    /// The homes in a Lua directory, including unfinished ones.
    pub fn homes(lua_dir: &Path) -> Vec<PathBuf> {
        fs::read_dir(lua_dir.join(HOMES))
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
            .collect()
    }

    pub fn home(&self) -> PathBuf {
        self.lua_dir.join(HOMES).join(&self.id)
    }

    /// The directory that the server and its keeper may write.
    fn work(&self) -> PathBuf {
        self.home().join("s")
    }

    fn keeper(&self) -> PathBuf {
        self.home().join(keeper::PROGRAM)
    }

    /// The directory with the files of the release.
    pub fn files(&self) -> PathBuf {
        packages::stored_dir(&self.lua_dir, &self.plugin, self.digest)
    }

    /// The one for this machine, which the release may lack.
    pub fn executable(&self) -> PathBuf {
        self.files().join(Architecture::executable_for(
            Architecture::own_name(),
            &self.plugin,
        ))
    }

    fn socket(&self) -> PathBuf {
        self.work().join(format!("{}.socket", self.plugin))
    }

    /// When it made its present socket.
    pub fn listens_since(&self) -> Option<SystemTime> {
        fs::symlink_metadata(self.socket()).ok()?.modified().ok()
    }

    /// `None` until it is set up, and on a control plane.
    pub fn user(&self) -> Option<User> {
        let file = guarded::open(&self.home().join(RECORD)).ok()?;
        let named = serde_json::from_reader::<_, Record>(io::BufReader::new(&file))
            .ok()?
            .user?;
        // Only root can ask root for any user and groups.
        let author = file.metadata().ok()?;
        if Rights::new(author.uid(), author.gid()).drops_root() {
            return Some(Rights::of_owner((author.uid(), author.gid())).into());
        }
        Some(named)
    }

    pub fn variables(&self) -> Variables {
        read_json(&self.home().join(VARIABLES)).unwrap_or_default()
    }

    fn prefix(&self) -> Option<PathBuf> {
        read_json::<Record>(&self.home().join(RECORD))?.prefix
    }

    /// Tells other processes that a successor is being set up, until the file is dropped. Other users cannot open that file.
    pub fn lock_for_renewal(&self) -> Option<File> {
        guarded::open(&self.home().join(VARIABLES))
            .ok()
            .filter(|file| !stays_locked(file))
    }

    pub fn is_being_renewed(&self) -> bool {
        is_locked(&self.home().join(VARIABLES))
    }

    pub fn is_set_up(&self) -> bool {
        self.keeper().is_file()
            && self.work().is_dir()
            && Self::at(&self.home()).as_ref() == Some(self)
    }

    /// Its settings in the kong.conf of this version.
    pub fn settings(&self, kong: KongVersion) -> ServerSettings {
        ServerSettings {
            socket: self.socket().display().to_string(),
            query: format!("{} {}", quoted(&self.keeper()), keeper::QUERY),
            start: needs_start_command(kong).then(|| IDLE_START.into()),
        }
    }

    /// Whether Kong reaches it with `found`. A start command that an older Kong needed does no harm.
    pub fn fits(&self, found: &ServerSettings, kong: KongVersion) -> bool {
        let needed = self.settings(kong);
        *found == needed
            || *found
                == ServerSettings {
                    start: Some(IDLE_START.into()),
                    ..needed
                }
    }

    /// A query command that starts no server.
    pub fn passive_query(&self) -> String {
        format!("cat {}", quoted(&self.files().join(DUMP)))
    }

    /// Makes the home, or brings it up to date, durably. A running server gets other variables at its next start.
    ///
    /// # Errors
    /// `ARCHITECTURE_MISSING`, `LUA_DIR_UNUSABLE`, `DISK_FULL`, `PLACING_FAILED`.
    pub fn set_up(
        &self,
        user: Option<&User>,
        variables: &Variables,
        prefix: &Path,
    ) -> Result<(), Failure> {
        let home = self.home();
        let socket = self.socket();
        if user.is_some() && !self.executable().is_file() && self.files().join(DUMP).is_file() {
            let message = format!(
                "this release of {} has no executable for {}",
                self.plugin,
                Architecture::own_name()
            );
            return Err(Failure::new(Code::ARCHITECTURE_MISSING, message));
        }
        if user.is_some() && socket.as_os_str().len() > MAX_SOCKET {
            let message = format!(
                "the socket {} would have more than {MAX_SOCKET} bytes; shorten lua_dir or the plugin's name",
                socket.display()
            );
            return Err(Failure::new(Code::LUA_DIR_UNUSABLE, message));
        }
        if self.is_set_up() && self.user().as_ref() == user && self.variables() == *variables {
            return Ok(());
        }

        let owner = user.filter(|_| rustix::process::geteuid().is_root());
        let record = Record {
            plugin: self.plugin.clone(),
            digest: self.digest,
            user: user.cloned(),
            prefix: Some(prefix.to_owned()),
        };
        let write = || -> io::Result<()> {
            make_directories(&home)?;
            if self.user().map(|user| user.id) != user.map(|user| user.id) && self.work().exists() {
                self.stop();
                fs::remove_dir_all(self.work())?;
            }
            make_directories(&self.work())?;
            fs::set_permissions(self.work(), Permissions::from_mode(0o700))?;
            chown(
                self.work(),
                owner.map(|user| user.id),
                owner.map(|user| user.group),
            )?;

            if !self.keeper().is_file() {
                self.place_keeper()?;
            }
            replace(&home.join(VARIABLES), 0o400, |file| {
                fchown(&*file, owner.map(|user| user.id), None)?;
                file.write_all(&serde_json::to_vec(variables)?)
            })?;
            replace(&home.join(RECORD), 0o644, |file| {
                file.write_all(&serde_json::to_vec(&record)?)
            })?;
            home.ancestors()
                .skip(1)
                .take(2)
                .try_for_each(sync_directory)
        };
        write().map_err(|error| packages::failed("cannot set up", &home, &error))
    }
}

pub fn needs_start_command(kong: KongVersion) -> bool {
    ((3, 1)..=(3, 4)).contains(&kong.line())
}

/// Stops the server of a home, and deletes the home. Blocks.
///
/// # Errors
/// `PLACING_FAILED`.
pub fn remove(home: &Path) -> Result<(), Failure> {
    Server::at(home).inspect(Server::stop);
    fs::remove_dir_all(home).map_err(|error| packages::failed("cannot delete", home, &error))?;
    let _others_remain = home.parent().map(fs::remove_dir);
    Ok(())
}

fn is_locked(path: &Path) -> bool {
    File::open(path)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The umask does not apply.
fn replace(
    path: &Path,
    mode: u32,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    kctl_net::file::replace(path, mode, |file| {
        file.set_permissions(Permissions::from_mode(mode))?;
        fill(file)
    })
}

fn quoted(path: &Path) -> String {
    shlex::try_quote(&path.to_string_lossy())
        .unwrap_or_default()
        .into_owned()
}
