//! Creates or updates the directory of a plugin server in Go, its home, before Kong uses it.
//!
//! The home gets a working directory for the server, its variables, a record of its release and
//! user, and the keeper: the program that starts and restarts the server.

use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{PermissionsExt as _, chown, fchown};
use std::path::Path;

use kctl_host::disk;
use kctl_host::durable::{make_directories, sync_directory};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Architecture, DUMP_FILE, Failure};

use super::{HOMES_DIR, RECORD_FILE, Record, ReleaseServer, User, VARIABLES_FILE, replace};
use crate::environment::Variables;

/// The kernel's limit for the path of a Unix socket.
const MAX_SOCKET_PATH_BYTES: usize = 107;

impl ReleaseServer {
    /// Makes the home, or brings it up to date, durably. A running server gets other variables at
    /// its next start. `user` is `None` for a Kong with the role `control_plane`, which needs the
    /// plugin's schema but runs no server.
    ///
    /// # Errors
    /// `ARCHITECTURE_MISSING`, `LUA_DIR_UNUSABLE`, `DISK_FULL`, `PLACING_FAILED`.
    pub fn set_up(
        &self,
        user: Option<&User>,
        variables: &Variables,
        prefix: &Path,
    ) -> Result<(), Failure> {
        if user.is_some() {
            self.ensure_can_run()?;
        }
        if self.is_set_up() && self.user().as_ref() == user && self.variables() == *variables {
            return Ok(());
        }
        self.write_home(user, variables, prefix)
            .map_err(|error| disk::io_failure("cannot set up", &self.home(), &error))
    }

    fn ensure_can_run(&self) -> Result<(), Failure> {
        // Every release in Go has this file. Blame the architecture only if the release is there.
        let is_release_on_disk = self.files().join(DUMP_FILE).is_file();
        if is_release_on_disk && !self.executable().is_file() {
            let message = format!(
                "this release of {} has no executable for {}",
                self.plugin,
                Architecture::native_name()
            );
            return Err(Failure::new(Code::ARCHITECTURE_MISSING, message));
        }
        let socket = self.socket();
        if socket.as_os_str().len() > MAX_SOCKET_PATH_BYTES {
            let message = format!(
                "the socket {} would have more than {MAX_SOCKET_PATH_BYTES} bytes; shorten \
                 lua_dir or the plugin's name",
                socket.display()
            );
            return Err(Failure::new(Code::LUA_DIR_UNUSABLE, message));
        }
        Ok(())
    }

    fn write_home(
        &self,
        user: Option<&User>,
        variables: &Variables,
        prefix: &Path,
    ) -> io::Result<()> {
        let home = self.home();
        // Only root can give files to another user.
        let owner = if rustix::process::geteuid().is_root() {
            user
        } else {
            None
        };
        let record = Record {
            plugin: self.plugin.clone(),
            digest: self.digest,
            user: user.cloned(),
            prefix: Some(prefix.to_owned()),
        };

        make_directories(&home)?;
        self.discard_work_of_other_user(user)?;
        self.create_work_dir(owner)?;
        if !self.keeper().is_file() {
            self.place_keeper()?;
        }
        replace(&home.join(VARIABLES_FILE), 0o400, |file| {
            fchown(&*file, owner.map(|user| user.id), None)?;
            file.write_all(&serde_json::to_vec(variables)?)
        })?;
        replace(&home.join(RECORD_FILE), 0o644, |file| {
            file.write_all(&serde_json::to_vec(&record)?)
        })?;

        // The home and the directory of all homes may be new.
        sync_directory(&self.lua_dir.join(HOMES_DIR))?;
        sync_directory(&self.lua_dir)
    }

    /// Stops the server and deletes its working directory, if it has run as another user so far.
    fn discard_work_of_other_user(&self, new_user: Option<&User>) -> io::Result<()> {
        let old_id = self.user().map(|user| user.id);
        let new_id = new_user.map(|user| user.id);
        if old_id != new_id && self.work_dir().exists() {
            self.stop();
            fs::remove_dir_all(self.work_dir())?;
        }
        Ok(())
    }

    fn create_work_dir(&self, owner: Option<&User>) -> io::Result<()> {
        let dir = self.work_dir();
        make_directories(&dir)?;
        fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
        chown(dir, owner.map(|user| user.id), owner.map(|user| user.group))
    }
}
