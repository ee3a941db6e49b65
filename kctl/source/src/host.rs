//! What this crate needs from the program that uses it.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kctl_package::Evaluator;
use kctl_protocol::fault::Fault;

/// The program that uses this crate.
pub trait SourceHost: std::fmt::Debug {
    /// Runs rockspecs.
    fn lua(&self) -> &dyn Evaluator;

    /// # Errors
    /// `CONFIG_INVALID`.
    fn config(&self) -> Result<RocksSettings, Fault>;

    /// Whether code and credentials may travel without encryption.
    fn trusts_network(&self) -> bool;

    /// Reports that a download begins.
    fn report_download(&self, url: &str);

    /// Warns of a server or file that the command does without.
    fn report_skipped(&self, what: &str);
}

/// What the user's configuration says about rocks servers.
#[derive(Debug)]
pub struct RocksSettings {
    /// The servers to use instead of the public one.
    pub servers: Vec<String>,
    /// URL of a server → file with its password or token.
    pub credentials: BTreeMap<String, PathBuf>,
    /// Relative paths start here.
    pub directory: PathBuf,
    /// The error of a configuration that exists but cannot be read. It may name servers.
    pub unreadable: Option<Fault>,
}
