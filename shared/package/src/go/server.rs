//! `kctl-server.toml`: how the server of a release in Go runs.
//!
//! ```text
//! args = ["-mode", "on"]
//! priority = 900
//! files = ["data"]
//! ```

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use kctl_protocol::codes::Code;
use kctl_protocol::encoding;
use kctl_protocol::fault::Fault;
use kctl_protocol::spec::{DUMP_FILE, SERVER_FILE};
use serde::Deserialize;

use super::Dump;
use crate::package::Package;

/// The flags of go-pdk with which a server would not listen on kctl's socket.
const RESERVED_FLAGS: [&str; 2] = ["kong-prefix", "dump"];

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerOptions {
    pub args: Option<Vec<String>>,
    /// Replaces the priority that the executable states.
    pub priority: Option<i32>,
    /// Data files and folders, relative to the executable. Packing adds those that it finds.
    #[serde(default)]
    pub files: Vec<String>,
    /// `args` is an override: kctl has set it, for example from a running server. The sources of
    /// the next release will lack it, so an upgrade inherits it.
    #[serde(default)]
    keep_args: bool,
    /// Likewise, `priority` is an override, for example from `--priority`.
    #[serde(default)]
    keep_priority: bool,
}

impl ServerOptions {
    pub fn of(package: &Package) -> Self {
        // Packing has validated the file, so the default only stands for a missing one.
        let options = package
            .file(SERVER_FILE)
            .and_then(|text| Self::parse(text).ok());
        options.unwrap_or_default()
    }

    /// Reads the options of the release that is placed in `dir`.
    ///
    /// # Errors
    /// The file exists, but is unreadable or invalid.
    pub fn read(dir: &Path) -> io::Result<Self> {
        match fs::read(dir.join(SERVER_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            text => Self::parse(&text?).map_err(|fault| io::Error::other(fault.message)),
        }
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, Fault> {
        let invalid =
            |why: &str| Fault::new(Code::DECLARATION_INVALID, format!("{SERVER_FILE}: {why}"));
        let text = encoding::decode(bytes).map_err(|error| invalid(&error.to_string()))?;
        let options: Self = toml::from_str(&text).map_err(|error| {
            invalid(error.message()).hint(
                r#"its lines look like: args = ["-mode", "on"], priority = 900, files = ["data"]"#,
            )
        })?;
        match options.args().iter().find(|arg| is_forbidden_arg(arg)) {
            Some(arg) => {
                let message = format!("{arg:?} cannot be an argument of the server");
                Err(Fault::new(Code::DECLARATION_INVALID, message)
                    .hint("leave it out; kctl chooses the socket"))
            }
            None => Ok(options),
        }
    }

    pub fn args(&self) -> &[String] {
        self.args.as_deref().unwrap_or_default()
    }

    /// Sets arguments that an upgrade inherits.
    pub fn override_args(&mut self, args: Vec<String>) {
        self.args = Some(args);
        self.keep_args = true;
    }

    /// Sets a priority that an upgrade inherits.
    pub fn override_priority(&mut self, priority: i32) {
        self.priority = Some(priority);
        self.keep_priority = true;
    }

    /// Fills the unset options with the overrides of the `installed` release.
    pub fn inherit(&mut self, installed: &Self) {
        let has_args_override = installed.keep_args && !installed.args().is_empty();
        if self.args.is_none() && has_args_override {
            self.override_args(installed.args().to_vec());
        }
        if self.priority.is_none()
            && installed.keep_priority
            && let Some(priority) = installed.priority
        {
            self.override_priority(priority);
        }
    }

    /// Gives a package in Go these options.
    ///
    /// # Errors
    /// `DECLARATION_INVALID`.
    pub fn apply(&self, mut package: Package) -> Result<Package, Fault> {
        // Rewriting the file without need could change the release's digest.
        if *self == Self::of(&package) {
            return Ok(package);
        }
        // Kong reads the priority from the plugin's answer to `-dump`, which kctl keeps in a file.
        if let Some(priority) = self.priority
            && let Some(dump) = Dump::of(&package)
        {
            package = package.with_file(DUMP_FILE, dump.with_priority(priority).to_bytes())?;
        }
        package.with_file(SERVER_FILE, self.to_toml().into_bytes())
    }

    /// Writes the file by hand, because a change in a TOML library's formatting would change the
    /// release's digest. Lists are written as JSON arrays, which TOML reads too.
    fn to_toml(&self) -> String {
        let mut text = String::new();
        if let Some(args) = &self.args {
            text += &format!("args = {}\n", serde_json::json!(args));
        }
        if let Some(priority) = self.priority {
            text += &format!("priority = {priority}\n");
        }
        if !self.files.is_empty() {
            text += &format!("files = {}\n", serde_json::json!(self.files));
        }
        if self.keep_args {
            text += "keep_args = true\n";
        }
        if self.keep_priority {
            text += "keep_priority = true\n";
        }
        text
    }
}

/// Whether the argument has a NUL byte, or sets a reserved flag, as `--kong-prefix=/tmp` does.
fn is_forbidden_arg(arg: &str) -> bool {
    if arg.contains('\0') {
        return true;
    }
    let flag = arg.split_once('=').map_or(arg, |(flag, _value)| flag);
    flag.starts_with('-') && RESERVED_FLAGS.contains(&flag.trim_start_matches('-'))
}
