//! Finds a node's Kong when the agent's configuration does not say where it is.

use std::env;
use std::path::{Path, PathBuf};

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;

use crate::gateway::process;

/// Kong's default.
pub const PREFIX: &str = "/usr/local/kong";

/// Prefix of the running Kong; Kong's default prefix while none runs.
///
/// # Errors
/// `KONG_NOT_LOCATED` when several Kongs run, or when none runs and the default prefix does not exist.
pub fn prefix() -> Result<PathBuf, Fault> {
    let mut running = process::prefixes();
    match (running.len(), running.pop()) {
        (1, Some(prefix)) => Ok(prefix),
        (0, _) if Path::new(PREFIX).is_dir() => Ok(PREFIX.into()),
        (0, _) => {
            Err(not_located(format!("no Kong runs on this machine, and {PREFIX} does not exist"), "prefix"))
        }
        (_, last) => {
            let all: Vec<_> = running.iter().chain(&last).map(|p| p.display().to_string()).collect();
            Err(not_located(format!("several Kongs run on this machine, in {}", all.join(", ")), "prefix"))
        }
    }
}

/// The configuration file that Kong finds by itself. A Kong that takes all its settings from the environment has none;
/// the agent then creates one at the first default path.
pub fn conf() -> PathBuf {
    let [first, second] = usual_confs();
    if !first.exists() && second.exists() { second } else { first }
}

/// Where Kong itself looks for its configuration, in its order. Tests put another directory in place of the machine's.
pub fn usual_confs() -> [PathBuf; 2] {
    let etc = PathBuf::from(env::var_os("KCTL_TEST_ETC").unwrap_or_else(|| "/etc".into()));
    [etc.join("kong/kong.conf"), etc.join("kong.conf")]
}

/// Whether Kong finds the file without being given its path.
pub fn is_usual(conf: &Path) -> bool {
    usual_confs().iter().any(|usual| conf == usual)
}

/// # Errors
/// `KONG_NOT_LOCATED`.
pub fn bin() -> Result<PathBuf, Fault> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut places = env::split_paths(&path).chain(["/usr/local/bin".into(), "/usr/bin".into()]);
    let found = places.find_map(|dir| Some(dir.join("kong")).filter(|path| path.is_file()));
    found.ok_or_else(|| not_located("`kong` is not in PATH".into(), "bin"))
}

fn not_located(why: String, key: &str) -> Fault {
    Fault::new(Code::KONG_NOT_LOCATED, why)
        .hint(format!("set {key} = \"…\" below [kong] in the agent's configuration"))
}
