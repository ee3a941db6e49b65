//! The plugin servers of releases in Go.
//!
//! A plugin in Go is a separate process, which Kong's workers call over a Unix socket. Each reload
//! gets a server that no older worker uses (invariant I23), so one release can have several.
//!
//! A small supervisor, the *keeper*, runs each server. Before Kong forks its workers, it runs the
//! server's query command to learn about the plugin. kctl sets that command to the keeper, so the
//! query also starts the server.
//!
//! This file reads the directory of a server, its *home*, which `setup` creates:
//!
//! ```text
//! <lua_dir>/run/<id>/kctl-keeper       a copy of kctl; see [`keeper`]
//!                    server.json       the release, and the user of its server
//!                    variables.json    its variables; only that user can read them
//!                    workers.json      the workers that may use it; see [`Clients`]
//!                    s/                belongs to that user: NAME.socket, output.log, exits.json
//! ```
//!
//! This home is all that a server needs, so it runs without an agent, and without the kctl that set
//! it up. Root reads only `server.json` as instructions, and follows no link in `s/`.

mod clients;
mod control;
pub mod dump;
pub mod keeper;
mod keeper_copy;
mod output;
mod setup;
mod verify;

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kctl_conf_editor::dialect::KongVersion;
use kctl_conf_editor::kong_conf::servers::ServerSettings;
use kctl_host::directory_lock::lock_with_timeout;
use kctl_host::durable::{read_json, sorted_entries};
use kctl_host::rights::Rights;
use kctl_host::{disk, guarded};
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Architecture, DUMP_FILE, Failure};
use serde::{Deserialize, Serialize};

use crate::environment::Variables;
use crate::slot;
pub use clients::Clients;
pub use control::START_TIMEOUT;
pub use output::Exits;

const HOMES_DIR: &str = "run";
const RECORD_FILE: &str = "server.json";
const VARIABLES_FILE: &str = "variables.json";
/// Hexadecimal digits of the digest that name the first home of a release.
const ID_DIGITS: usize = 12;
/// The names of further homes have this many digits of the digest, and then four random digits.
/// All names are equally long, which matters because the path of a socket is limited.
const SUCCESSOR_DIGEST_DIGITS: usize = 8;
/// A start command that does nothing, because Kong 3.1 to 3.4 ignore a server without one.
///
/// It sleeps, because Kong restarts a command that ends. It redirects its output, because a worker
/// that is reading that output takes ten seconds longer to exit after a reload.
pub(crate) const IDLE_START_COMMAND: &str = "sleep 86400 >/dev/null 2>&1";

/// The user that a server runs as, which is normally that of Kong's workers.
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
        let is_root = self.id == 0;
        is_root || self.id == other.id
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
    /// `None` if Kong has the role `control_plane`, and so runs no server.
    user: Option<User>,
    /// Kong's prefix.
    #[serde(default)]
    prefix: Option<PathBuf>,
}

/// One server of a release, whether it exists or not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseServer {
    pub plugin: PluginName,
    pub digest: Digest,
    lua_dir: PathBuf,
    /// The name of its home.
    id: String,
}

impl ReleaseServer {
    /// The first server of a release.
    pub fn new(lua_dir: &Path, plugin: &PluginName, digest: Digest) -> Self {
        Self {
            plugin: plugin.clone(),
            digest,
            lua_dir: lua_dir.to_owned(),
            id: digest.hex()[..ID_DIGITS].to_owned(),
        }
    }

    /// A further server of the same release, for the workers of the next reload. It has an unused
    /// name, and is not set up yet.
    #[must_use]
    pub fn successor(&self) -> Self {
        loop {
            let id = format!(
                "{}{:04x}",
                &self.digest.hex()[..SUCCESSOR_DIGEST_DIGITS],
                rand::random::<u16>()
            );
            let successor = Self { id, ..self.clone() };
            if !successor.home().exists() {
                return successor;
            }
        }
    }

    /// Returns the server in `home` if it has the same release and Lua directory as this one.
    pub fn sibling_at(&self, home: &Path) -> Option<Self> {
        let sibling = Self {
            id: home.file_name()?.to_str()?.to_owned(),
            ..self.clone()
        };
        let is_in_same_lua_dir = sibling.home() == home;
        if !is_in_same_lua_dir {
            return None;
        }
        let has_same_release = match Self::load(home) {
            Some(recorded) => recorded == sibling,
            // The home was deleted, but its name still begins with digits of the release's digest.
            None => sibling
                .id
                .starts_with(&self.digest.hex()[..SUCCESSOR_DIGEST_DIGITS]),
        };
        has_same_release.then_some(sibling)
    }

    /// The server that is set up in `home`.
    pub fn load(home: &Path) -> Option<Self> {
        let Record { plugin, digest, .. } = read_json(&home.join(RECORD_FILE))?;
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
        Self::load(&Self::home_in_query(command)?)
    }

    /// The home that a query command of kctl's names.
    pub fn home_in_query(command: &str) -> Option<PathBuf> {
        let program = PathBuf::from(shlex::split(command)?.first()?);
        if !program.ends_with(keeper::PROGRAM) {
            return None;
        }
        program.parent().map(Path::to_owned)
    }

    /// The homes in a Lua directory, including unfinished ones.
    pub fn homes(lua_dir: &Path) -> Vec<PathBuf> {
        sorted_entries(&lua_dir.join(HOMES_DIR))
    }

    pub fn home(&self) -> PathBuf {
        self.lua_dir.join(HOMES_DIR).join(&self.id)
    }

    /// The directory that the server and its keeper may write. Its name is short, because the path
    /// of the socket is limited.
    fn work_dir(&self) -> PathBuf {
        self.home().join("s")
    }

    fn keeper(&self) -> PathBuf {
        self.home().join(keeper::PROGRAM)
    }

    /// The directory with the files of the release.
    pub fn files(&self) -> PathBuf {
        slot::stored_dir(&self.lua_dir, &self.plugin, self.digest)
    }

    /// The executable for this machine's architecture, which the release may lack.
    pub fn executable(&self) -> PathBuf {
        self.files().join(Architecture::executable_for(
            Architecture::native_name(),
            &self.plugin,
        ))
    }

    fn socket(&self) -> PathBuf {
        self.work_dir().join(format!("{}.socket", self.plugin))
    }

    /// When the server created its present socket.
    pub fn listens_since(&self) -> Option<SystemTime> {
        fs::symlink_metadata(self.socket()).ok()?.modified().ok()
    }

    /// The user that the server runs as. `None` until it is set up, and on a control plane.
    pub fn user(&self) -> Option<User> {
        let file = guarded::open(&self.home().join(RECORD_FILE)).ok()?;
        let recorded_user = serde_json::from_reader::<_, Record>(io::BufReader::new(&file))
            .ok()?
            .user?;
        // If this process is root and another user owns the record, that user could have named any
        // account in it, even root. The server then runs as that owner instead.
        let metadata = file.metadata().ok()?;
        let is_owner_untrusted = Rights::new(metadata.uid(), metadata.gid()).drops_root();
        if is_owner_untrusted {
            return Some(Rights::of_owner((metadata.uid(), metadata.gid())).into());
        }
        Some(recorded_user)
    }

    /// The server's environment variables.
    pub fn variables(&self) -> Variables {
        read_json(&self.home().join(VARIABLES_FILE)).unwrap_or_default()
    }

    fn prefix(&self) -> Option<PathBuf> {
        read_json::<Record>(&self.home().join(RECORD_FILE))?.prefix
    }

    /// Takes a lock that tells other processes that a [`Self::successor`] is being set up. It lasts
    /// until the result is dropped. It is on `variables.json`, which other users cannot open, so
    /// they cannot hold it.
    pub fn lock_for_renewal(&self) -> Option<File> {
        let file = guarded::open(&self.home().join(VARIABLES_FILE)).ok()?;
        let has_lock = lock_with_timeout(&file);
        has_lock.then_some(file)
    }

    /// Whether a process holds the lock of [`Self::lock_for_renewal`].
    pub fn is_being_renewed(&self) -> bool {
        is_locked(&self.home().join(VARIABLES_FILE))
    }

    /// Whether the home is complete.
    pub fn is_set_up(&self) -> bool {
        self.keeper().is_file()
            && self.work_dir().is_dir()
            && Self::load(&self.home()).as_ref() == Some(self)
    }

    /// Its settings in the kong.conf of this version.
    pub fn settings(&self, kong: KongVersion) -> ServerSettings {
        ServerSettings {
            socket: self.socket().display().to_string(),
            query: format!("{} {}", shell_quote(&self.keeper()), keeper::QUERY),
            start: needs_start_command(kong).then(|| IDLE_START_COMMAND.into()),
        }
    }

    /// Whether Kong reaches this server with the settings `found`. A start command that an older
    /// Kong needed does no harm.
    pub fn matches_settings(&self, found: &ServerSettings, kong: KongVersion) -> bool {
        let needed = self.settings(kong);
        if *found == needed {
            return true;
        }
        let with_start_command = ServerSettings {
            start: Some(IDLE_START_COMMAND.into()),
            ..needed
        };
        *found == with_start_command
    }

    /// A query command that starts no server. It prints the answer to the query, which is stored
    /// with the release.
    pub fn passive_query(&self) -> String {
        dump::build_query(&self.files().join(DUMP_FILE))
    }
}

/// Whether this version of Kong ignores a plugin server that has no start command.
pub fn needs_start_command(kong: KongVersion) -> bool {
    ((3, 1)..=(3, 4)).contains(&kong.major_minor())
}

/// Stops the server of a home, and deletes the home. Blocks.
///
/// # Errors
/// `PLACING_FAILED`.
pub fn remove(home: &Path) -> Result<(), Failure> {
    if let Some(server) = ReleaseServer::load(home) {
        server.stop();
    }
    fs::remove_dir_all(home).map_err(|error| disk::io_failure("cannot delete", home, &error))?;
    // Delete the directory of all homes too. This fails while it has other homes.
    let _others_remain = home.parent().map(fs::remove_dir);
    Ok(())
}

fn is_locked(path: &Path) -> bool {
    File::open(path)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Replaces a file atomically. It gets `mode` whatever the umask is.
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

pub(crate) fn shell_quote(path: &Path) -> String {
    shlex::try_quote(&path.to_string_lossy())
        .unwrap_or_default()
        .into_owned()
}
