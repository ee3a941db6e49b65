//! Checks the server of a plugin in Go: that a new release starts, and that a running server is
//! the expected executable. Every function may block.
//!
//! With `-dump`, the executable describes its plugin as JSON. Each release also stores its dump in
//! a file, and Kong gets that stored one.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use kctl_host::guarded;
use kctl_package::go::{Dump, ServerOptions};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::{Architecture, DUMP_FILE, Failure};

use super::{ReleaseServer, START_TIMEOUT, User};
use crate::secrets;

/// How long a server has to stay up in a preflight, after it listens.
const MIN_PREFLIGHT_UPTIME: Duration = Duration::from_millis(300);

impl ReleaseServer {
    /// Tests a release before Kong gets it: the executable must describe the expected plugin,
    /// start, and stay up for a moment. It is stopped afterwards. A running server is not tested.
    ///
    /// # Errors
    /// `PREFLIGHT_FAILED`, `PLUGIN_SERVER_DOWN`.
    pub fn preflight(&self) -> Result<(), Failure> {
        let Some(user) = self.user() else {
            // No server runs here, as on Kong's control planes.
            return Ok(());
        };
        if self.is_running() {
            return Ok(());
        }
        if let Err(why) = self.check_dump(&user) {
            // It quotes what the executable has printed.
            let why = secrets::mask(&why.into());
            let plugin = &self.plugin;
            let architecture = Architecture::native_name();
            let message = format!("the executable of {plugin} for {architecture} with -dump {why}");
            return Err(Failure::new(Code::PREFLIGHT_FAILED, message));
        }

        let outcome = self.check_stays_up();
        self.stop();
        outcome
    }

    /// Starts the server, and fails if it exits within [`MIN_PREFLIGHT_UPTIME`].
    fn check_stays_up(&self) -> Result<(), Failure> {
        let earlier_exits = self.exits().count;
        self.start_once(START_TIMEOUT)?;
        sleep(MIN_PREFLIGHT_UPTIME);
        match self.exit_since(earlier_exits) {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    /// Checks that the executable describes itself (`-dump`) as the dump file of its release does.
    fn check_dump(&self, user: &User) -> Result<(), String> {
        let unreadable = |why: String| format!("cannot be compared with the release: {why}");
        let text = fs::read(self.files().join(DUMP_FILE))
            .map_err(|error| unreadable(error.to_string()))?;
        let expected = Dump::parse(&text).map_err(unreadable)?;
        let options =
            ServerOptions::read(&self.files()).map_err(|error| unreadable(error.to_string()))?;

        let mut dump = Dump::query(
            &self.executable(),
            options.args(),
            Some((user.id, user.group)),
            &self.variables(),
        )?;
        // A release may override the priority that is compiled into its executable.
        if let Some(priority) = options.priority {
            dump = dump.with_priority(priority);
        }
        if expected.plugin() == dump.plugin() {
            return Ok(());
        }
        Err(format!(
            "differs from the {DUMP_FILE} of the release: {}",
            describe_difference(&dump, &expected)
        ))
    }

    /// Proves that the socket accepts, and that the release's executable listens on it.
    ///
    /// # Errors
    /// `PLUGIN_SERVER_DOWN`, `FILES_CHANGED`.
    pub fn prove(&self) -> Result<(), Failure> {
        let socket = self.socket();
        let peer = self
            .connect()
            .and_then(rustix::net::sockopt::socket_peercred);
        let peer = peer.map_err(|error| {
            self.down_failure(&format!("does not accept on {}: {error}", socket.display()))
        })?;

        let pid = peer.pid.as_raw_pid();
        let expected = self.executable();
        let is_expected = match has_same_content(Path::new(&format!("/proc/{pid}/exe")), &expected)
        {
            // In a container, even root may not look at the program of another user. Fall back to
            // the command line of the process.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                self.find_processes(&expected).contains(&peer.pid)
            }
            Err(error) => return Err(self.down_failure(&format!("has ended: {error}"))),
            Ok(is_same) => is_same,
        };
        if is_expected {
            return Ok(());
        }
        let message = format!(
            "process {pid} listens on {}, but does not run {}",
            socket.display(),
            expected.display()
        );
        Err(Failure::new(Code::FILES_CHANGED, message))
    }
}

/// Says in what a node's dump differs from the release's, and what to do.
fn describe_difference(found: &Dump, expected: &Dump) -> String {
    let fields = found.plugin().as_object().into_iter().flatten();
    let differing: Vec<_> = fields
        .filter(|(key, value)| expected.plugin()[key] != **value)
        .collect();
    let advice = match differing[..] {
        [(key, priority)] if key == "Priority" => {
            format!("to run it with the node's priority, add --priority {priority}")
        }
        _ => format!(
            "build all executables from the same sources; if the output depends on variables, \
              put it beside them as {DUMP_FILE}"
        ),
    };
    let differences = differing.iter().map(|(key, value)| {
        if value.is_object() {
            format!("{key} is another one")
        } else {
            format!("{key} is {value}, not {}", expected.plugin()[key])
        }
    });
    format!("{}; {advice}", Vec::from_iter(differences).join("; "))
}

/// Whether two paths are the same file or have equal content. A repair replaces the executable
/// while the server runs the former one, so comparing inodes is not enough.
pub(super) fn has_same_content(one: &Path, other: &Path) -> io::Result<bool> {
    let one = File::open(one)?;
    let mut other = File::open(other)?;
    let metadata = one.metadata()?;
    let other_metadata = other.metadata()?;
    if metadata.len() != other_metadata.len() {
        return Ok(false);
    }
    if guarded::is_same_file(&metadata, &other_metadata) {
        return Ok(true);
    }

    let mut one = BufReader::new(one);
    let mut other_piece = Vec::new();
    loop {
        let piece = one.fill_buf()?;
        other_piece.resize(piece.len(), 0);
        other.read_exact(&mut other_piece)?;
        // The lengths are equal, so `other` ends here too.
        if piece.is_empty() {
            return Ok(true);
        }
        if piece != other_piece {
            return Ok(false);
        }
        one.consume(other_piece.len());
    }
}
