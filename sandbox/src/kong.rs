//! A stand-in for Kong Gateway: its command line, its process tree, its Admin API, its Lua plugins.
//! It simulates Kong 3.9.1, or an older version if the executable has its name (`kong-2.8.5`), as
//! far as an agent can tell them apart.
//!
//! With it, everything that drives a Kong node can be tested where no Kong is installed. It
//! reproduces what an agent sees: exit codes and texts, the prefix, the error log, old and new
//! workers, the refusal of a bad reload, readiness, and propagation between the nodes of a group.
//! It handles traffic as far as plugins need it. It has no HTTP/2, no streams, and no tables for
//! the migrations of plugins. Its plugin servers speak a protocol of its own.
//!
//! ```text
//! cli ──► conf ──► prefix ──► nginx (master) ──fork──► nginx::worker ──► node ──► api, proxy
//!                                 │                                        │
//!                                 └────────────── lua (plugins) ───────────┴──► db
//! ```
//!
//! Messages and log lines copy Kong's, including its file names and line numbers.

mod access_log;
mod api;
mod cli;
mod conf;
mod db;
mod directives;
mod encoding;
mod enterprise;
mod exchange;
mod hybrid;
mod log;
mod lua;
mod nginx;
mod node;
mod plugin_servers;
mod prefix;
mod proxy;
mod raw;
mod router;
mod shm;
mod template;
mod version;

/// The stand-in's Lua code that imitates `ngx` and the PDK. kctl's linter loads plugins with it.
pub mod prelude {
    pub use super::lua::json;
    pub use super::lua::source;
}

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

/// Whether this process was started as `kong` or `nginx`. Call this before any thread starts: the
/// master forks, so it must be the only thread of its process.
pub fn is_invoked() -> bool {
    std::env::args_os()
        .next()
        .is_some_and(|name| version_of(&name).is_some() || is_nginx(&name))
}

fn is_nginx(program: &OsString) -> bool {
    Path::new(program).ends_with("nginx")
}

/// The name of the executable that makes it simulate `version` of Kong, such as `kong-2.8.0` for
/// `2.8`. Returns `None` if `version` is not a version number.
pub fn executable_name(version: &str) -> Option<String> {
    let full_version = version::StandInVersion::of_executable(&format!("kong-{version}"))?;
    Some(format!("kong-{full_version}"))
}

fn version_of(program: &OsString) -> Option<version::StandInVersion> {
    version::StandInVersion::of_executable(Path::new(program).file_name()?.to_str()?)
}

/// Runs a `kong` command line, the program's name included.
///
/// It takes a `Vec` instead of a generic iterator, so that it is compiled once for all executables.
pub fn main(args: Vec<OsString>) -> ExitCode {
    let mut args = args.into_iter().peekable();
    if args.peek().is_some_and(is_nginx) {
        return nginx::from_command_line(args);
    }
    if let Some(version) = args.next().as_ref().and_then(version_of) {
        version::set_simulated(version);
    }
    // To start the nginx master, `kong start` runs this executable as `kong standin-nginx PREFIX`.
    if args.peek().is_some_and(|verb| verb == nginx::VERB) {
        let prefix = args.nth(1);
        return nginx::main(prefix);
    }
    cli::main(args.map(|arg| arg.to_string_lossy().into_owned()).collect())
}
