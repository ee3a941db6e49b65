//! The arguments and help texts of the verbs of `kctl plugin` that work with rocks servers.

use std::path::PathBuf;

use clap::Args;
use kctl_client::names::{NameKind, TakesName as _};
use kctl_install::source::args::{RocksArgs, ServerArgs, parse_rock_name};
use kctl_lint::KongTarget;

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
