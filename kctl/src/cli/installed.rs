//! The arguments and help texts of `kctl plugin lint --installed`.

use clap::Args;
use kctl_client::names::{NameKind, TakesName as _};
use kctl_install::source::args::SOURCE_ONLY;

#[derive(Clone, Debug, Args)]
pub struct InstalledArgs {
    /// Check the plugins that are installed in the cluster instead of a source, before Kong is
    /// upgraded to --kong.
    ///
    /// What works with the running Kong but would break with that version is an error. It is also an
    /// error if that version has a plugin or module of the same name. --name selects one plugin.
    #[arg(
        long,
        conflicts_with_all = SOURCE_ONLY,
        conflicts_with_all = ["no_lint", "against_cluster"]
    )]
    pub installed: bool,
    /// With --installed: check only this group. Default: all groups.
    #[arg(long, conflicts_with = "reference", takes_name = NameKind::Group)]
    pub group: Option<String>,
}
