//! Finds a node's Kong when the agent's configuration does not say where it is.
#![expect(clippy::disallowed_methods, reason = "it reads variables")]

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use kctl_host::process_group::DEFAULT_PATH;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;

use crate::process;

/// Kong's default.
pub const DEFAULT_PREFIX: &str = "/usr/local/kong";

/// Prefix of the running Kong; Kong's default prefix while none runs.
///
/// # Errors
/// `KONG_NOT_LOCATED` when several Kongs run, or when none runs and the default prefix does not
/// exist.
pub fn prefix() -> Result<PathBuf, Fault> {
    let why = match &Vec::from_iter(process::prefixes())[..] {
        [only] => return Ok(only.clone()),
        [] if Path::new(DEFAULT_PREFIX).is_dir() => return Ok(DEFAULT_PREFIX.into()),
        [] => format!("no Kong runs on this machine, and {DEFAULT_PREFIX} does not exist"),
        several => {
            let all: Vec<_> = several
                .iter()
                .map(|prefix| prefix.display().to_string())
                .collect();
            format!("several Kongs run on this machine, in {}", all.join(", "))
        }
    };
    Err(not_located(why, "prefix"))
}

/// The configuration file that Kong finds by itself. A Kong that takes all its settings from the
/// environment has none; the agent then creates one at the first default path.
pub fn conf() -> PathBuf {
    let [first, second] = default_conf_paths();
    if !first.exists() && second.exists() {
        second
    } else {
        first
    }
}

/// Where Kong itself looks for its configuration, in its order. Tests put another directory in
/// place of the machine's.
pub fn default_conf_paths() -> [PathBuf; 2] {
    let etc = PathBuf::from(env::var_os("KCTL_TEST_ETC").unwrap_or_else(|| "/etc".into()));
    [etc.join("kong/kong.conf"), etc.join("kong.conf")]
}

/// Whether Kong finds the file without being given its path.
pub fn is_default_conf_path(conf: &Path) -> bool {
    default_conf_paths().iter().any(|usual| conf == usual)
}

/// Kong's executable, in `PATH` or in the usual directories.
///
/// # Errors
/// `KONG_NOT_LOCATED`.
pub fn bin() -> Result<PathBuf, Fault> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut places = env::split_paths(&path).chain(["/usr/local/bin".into(), "/usr/bin".into()]);
    let found = places.find_map(|dir| Some(dir.join("kong")).filter(|path| path.is_file()));
    found.ok_or_else(|| not_located("`kong` is not in PATH".into(), "bin"))
}

/// `PATH` for the programs that the agent runs.
pub fn search_path() -> OsString {
    env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into())
}

pub(super) fn home() -> Option<OsString> {
    env::var_os("HOME")
}

fn not_located(why: String, key: &str) -> Fault {
    Fault::new(Code::KONG_NOT_LOCATED, why).hint(format!(
        "set {key} = \"…\" below [kong] in the agent's configuration"
    ))
}
