//! The arguments and help texts of `kctl plugin lint --installed`, and what `export --installed`
//! shares with it.

use clap::{Arg, Args};

use crate::names::{NameKind, TakesName as _};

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

/// Arguments that make sense only with a source.
pub(super) const SOURCE_ONLY: [&str; 14] = [
    "reference",
    "sha256",
    "as_version",
    "instance",
    "priority",
    "server_args",
    "rocks_servers",
    "lock",
    "provided",
    "allow_shadow",
    "ignore_rockspec",
    "allow_native",
    "allow_build",
    "nginx",
];

/// Makes the source argument optional with `--installed`. Its field is no `Option`, so it gets the
/// default ".", which nothing reads.
pub(super) fn source_unless_installed(arg: Arg) -> Arg {
    if arg.get_id() != "reference" {
        return arg;
    }
    arg.required(false)
        .required_unless_present("installed")
        .default_value_if("installed", "true", ".")
}
