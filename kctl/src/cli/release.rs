//! The arguments and help texts of `kctl plugin promote | pull | diff | prune`.

use std::path::PathBuf;

use clap::Args;
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{FlowArgs, ImmediateArgs, LintPolicyArgs, RolloutArgs, TargetArgs};
use kctl_install::args::MethodArgs;
use kctl_install::source::args::SourceArgs;

/// A release in the cluster.
#[derive(Clone, Debug, Args)]
pub struct ClusterReleaseArgs {
    /// Name of the plugin. Without a version: the installed release.
    #[arg(value_name = "NAME[@VERSION]", takes_name = NameKind::Plugin)]
    pub release: String,
    /// Group that has the plugin. Default: the group named default, else any group with the plugin.
    #[arg(long, value_name = "GROUP", takes_name = NameKind::Group)]
    pub group: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct PullArgs {
    #[command(flatten)]
    pub installed: ClusterReleaseArgs,
    /// File to write. Default: the rock's usual name, in this directory.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub struct PluginDiffArgs {
    #[command(flatten)]
    pub installed: ClusterReleaseArgs,
    /// End with exit code 2 if there are differences.
    #[arg(long)]
    pub exit_code: bool,
    #[command(flatten)]
    pub source: SourceArgs,
}

#[derive(Clone, Debug, Args)]
pub struct PromoteArgs {
    /// Names of the plugins. With a version, it is an error if the group of --from runs another
    /// one.
    #[arg(value_name = "NAME[@VERSION]", required = true, takes_name = NameKind::Plugin)]
    pub releases: Vec<String>,
    /// Group that runs the release.
    #[arg(long, value_name = "GROUP", takes_name = NameKind::Group)]
    pub from: String,
    /// Allow a lower version than the installed one.
    #[arg(long)]
    pub allow_downgrade: bool,
    /// One more signature of the release, for a group that accepts other keys.
    #[arg(long, value_name = "FILE")]
    pub signature: Option<PathBuf>,
    /// Install the release even if it rejects configurations that the plugin has in Kong.
    #[arg(long)]
    pub force_config: bool,
    /// Install the release even if it lacks a migration whose teardown has run.
    #[arg(long)]
    pub force_migrations: bool,
    /// With --dry-run: rehearse the upgrade on one node, and show how the releases differ.
    #[arg(long, requires = "dry_run", conflicts_with_all = ["no_traffic_check", "detach"])]
    pub rehearse: bool,
    /// Replace copies that were put on nodes without kctl.
    #[arg(long)]
    pub replace: bool,
    /// Write the nginx settings that the plugin needs into kong.conf.
    ///
    /// Default: as for the installed release if that needs some, else as in the group of --from.
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    pub set_nginx: Option<bool>,
    #[command(flatten)]
    pub linter: LintPolicyArgs,
    #[command(flatten)]
    pub method: MethodArgs,
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub rollout: RolloutArgs,
    #[command(flatten)]
    pub flow: FlowArgs,
}

#[derive(Clone, Debug, Args)]
pub struct PruneArgs {
    /// The release to delete; with --keep, the name of a plugin. Default with --keep: every plugin.
    #[arg(value_name = "NAME[@VERSION]", takes_name = NameKind::Plugin)]
    pub release: Option<String>,
    /// Delete all but the N releases of each plugin that were uploaded or installed last.
    #[arg(long, value_name = "N")]
    pub keep: Option<u32>,
    /// Also delete the release that the next undo would return to, as after a leaked secret.
    #[arg(long)]
    pub give_up_undo: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub change: ImmediateArgs,
    /// UUID of the request. A retry with the same UUID changes nothing twice.
    #[arg(long, value_name = "UUID")]
    pub request_id: Option<String>,
}
