//! The arguments and help texts of `kctl plugin export`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::LintPolicyArgs;
use kctl_install::source::args::{SOURCE_ONLY, SourceArgs, source_unless_installed};

#[derive(Clone, Debug, Args)]
#[command(mut_args = source_unless_installed)]
pub struct ExportArgs {
    /// Directory to write: a new or empty one, or that of an earlier export.
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub to: PathBuf,
    /// Path under which Kong will find that directory, for kong.env. Default: --to.
    #[arg(long, value_name = "DIR")]
    pub lua_dir: Option<PathBuf>,
    /// Directory for the sockets of plugins in Go. Default: /tmp.
    ///
    /// Where other users share /tmp, name a directory that only Kong's workers can write.
    #[arg(long, value_name = "DIR")]
    pub socket_dir: Option<PathBuf>,
    /// Export the installed releases of a group instead of sources.
    #[arg(long, conflicts_with_all = SOURCE_ONLY, conflicts_with = "name")]
    pub installed: bool,
    /// With --installed: the group. Default: the group named default.
    #[arg(
        long,
        conflicts_with = "reference",
        default_value = "",
        hide_default_value = true,
        takes_name = NameKind::Group
    )]
    pub group: String,
    /// How the Kong on this machine tests the plugins.
    #[arg(long, value_enum, value_name = "HOW", default_value = "boot")]
    pub preflight: ExportPreflight,
    #[command(flatten)]
    pub source: SourceArgs,
    #[command(flatten)]
    pub linter: LintPolicyArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExportPreflight {
    /// Start a scratch Kong.
    Boot,
    /// Only load them, for plugins whose `init_worker` needs the real node.
    Parse,
}
