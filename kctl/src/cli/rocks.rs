//! Options for rocks servers, and the verbs of `kctl plugin` that work with them.

use std::path::PathBuf;

use clap::Args;
use kctl_lint::KongTarget;

use crate::names::{NameKind, TakesName as _};

#[derive(Clone, Debug, Default, Args)]
pub struct ServerArgs {
    /// Rocks server to use: an http(s):// or file:// URL; repeatable.
    ///
    /// A rock comes from the first server that has a matching version. Default: `[rocks] servers`
    /// in kctl's configuration, else https://luarocks.org; for a rock that is installed, the server
    /// that it came from.
    #[arg(long = "rocks-server", value_name = "URL", help_heading = "Rocks")]
    pub rocks_servers: Vec<String>,
}

#[derive(Clone, Debug, Default, Args)]
pub struct RocksArgs {
    #[command(flatten)]
    pub servers: ServerArgs,
    /// Take exactly the rocks of this file, or fail. If the file does not exist, kctl writes it.
    #[arg(long, value_name = "FILE", help_heading = "Rocks")]
    pub lock: Option<PathBuf>,
    /// Dependency that the nodes have already; kctl neither checks nor packs it. Repeatable.
    #[arg(
        long,
        value_name = "ROCK",
        value_delimiter = ',',
        value_parser = parse_provided_name,
        help_heading = "Rocks"
    )]
    pub provided: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub struct SearchArgs {
    /// Part of the name; `USER/WORD` searches the rocks of one user.
    pub word: String,
    #[command(flatten)]
    pub servers: ServerArgs,
}

#[derive(Clone, Debug, Args)]
pub struct VersionsArgs {
    /// The rock: `NAME` or `USER/NAME`.
    #[arg(value_parser = parse_rock_name)]
    pub name: String,
    #[command(flatten)]
    pub servers: ServerArgs,
}

#[derive(Clone, Debug, Args)]
pub struct BundleArgs {
    /// The rocks: `NAME`, `NAME VERSION` or `NAME@VERSION`; `USER/NAME` is the rock of that user.
    #[arg(value_name = "NAME", required = true)]
    pub names: Vec<String>,
    /// File to write: a .tar or .tar.gz. Default: NAME-VERSION.bundle.tar.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Version of Kong that will run the plugins, e.g. 3.4. The bundle leaves out the rocks that it
    /// ships.
    #[arg(long, value_name = "VERSION", value_parser = KongTarget::parse)]
    pub kong: Option<KongTarget>,
    /// Allow binary rocks, for this machine's processor.
    #[arg(long)]
    pub allow_native: bool,
    #[command(flatten)]
    pub rocks: RocksArgs,
}

#[derive(Clone, Debug, Args)]
pub struct PushArgs {
    /// Rocks or rockspecs to publish.
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
    /// Directory of the server; kctl creates it if it is missing.
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
}

#[derive(Clone, Debug, Args)]
pub struct OutdatedArgs {
    /// Only the plugins of this group.
    #[arg(long, takes_name = NameKind::Group)]
    pub group: Option<String>,
    #[command(flatten)]
    pub servers: ServerArgs,
}

fn parse_rock_name(text: &str) -> Result<String, String> {
    if kctl_rocks::is_full_name(text) {
        return Ok(text.to_lowercase());
    }
    Err(
        "the name of a rock has only letters, digits, `.`, `-` and `_`, and may follow USER/"
            .into(),
    )
}

/// A node has one rock of each name, even across namespaces.
fn parse_provided_name(text: &str) -> Result<String, String> {
    parse_rock_name(text).map(|name| kctl_rocks::split_name(&name).1.to_owned())
}
