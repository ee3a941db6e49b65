//! The arguments and help texts of `kctl audit …`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use kctl_client::complete;
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::parse_duration;

#[derive(Clone, Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct AuditArgs {
    #[command(subcommand)]
    pub command: Option<AuditCommand>,
    /// Only records of this plugin.
    #[arg(
        long,
        value_name = "NAME",
        default_value = "",
        hide_default_value = true,
        takes_name = NameKind::Plugin
    )]
    pub plugin: String,
    /// Only records of the changes with this number, in any group. The id of an operation works
    /// too.
    #[arg(
        long,
        value_name = "ID",
        default_value = "",
        hide_default_value = true,
        add = complete::changes()
    )]
    pub operation: String,
    /// Only records of the last hours or days, e.g. 1h.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub since: Option<Duration>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum AuditCommand {
    /// Verify the hash chain of the audit log.
    ///
    /// Exit code 1 means that a record was changed or is missing; kctl names it.
    Verify {
        /// Verify a file that `kctl audit -o jsonl` or `-o json` wrote, without a control plane.
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
}
