//! The options of an install. Their doc comments are help texts.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use kctl_client::options::{FlowArgs, LintPolicyArgs, RolloutArgs, TargetArgs};

use crate::source::args::SourceArgs;

#[derive(Clone, Debug, Args)]
pub struct InstallArgs {
    #[arg(skip)]
    pub kept: KeptPermissions,
    #[command(flatten)]
    pub source: SourceArgs,
    /// Allow a lower version than the installed one.
    #[arg(long)]
    pub allow_downgrade: bool,
    /// decK file with configurations of the plugin. kctl applies them once every node loads the
    /// plugin; repeatable.
    #[arg(long, value_name = "FILE")]
    pub config: Vec<PathBuf>,
    /// Signature of the plugin. Default: the file beside the source that `kctl plugin sign` writes.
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
    #[command(flatten)]
    pub linter: LintPolicyArgs,
    #[command(flatten)]
    pub method: MethodArgs,
    /// Replace copies that were put on nodes without kctl.
    ///
    /// Kong loads the new files; the old copies stay on the disk.
    #[arg(long)]
    pub replace: bool,
    /// Write the nginx settings that the plugin needs into kong.conf.
    ///
    /// Agents keep settings that the file already has, and delete their own when the plugin is
    /// removed. Default: as for the installed release.
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    pub set_nginx: Option<bool>,
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub rollout: RolloutArgs,
    #[command(flatten)]
    pub flow: FlowArgs,
}

/// How files get onto the nodes.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Files on the nodes")]
pub struct MethodArgs {
    /// How the files get onto the nodes. Default: as for the installed release, else store.
    #[arg(long, value_enum)]
    pub method: Option<InstallMethod>,
    /// With luarocks: tree to install into, e.g. /usr/local. Default: a separate tree for each
    /// release.
    #[arg(long, value_name = "DIR", conflicts_with = "path", value_hint = clap::ValueHint::DirPath)]
    pub tree: Option<String>,
    /// With luarocks: build from source with `luarocks make`.
    #[arg(long)]
    pub make: bool,
    /// With path: directory of the files on every node. Default: where Lua finds them.
    ///
    /// Either the plugin's own directory, or a directory that contains kong/plugins/NAME.
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    pub path: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum InstallMethod {
    /// The agent unpacks them; needs no other software.
    Store,
    /// LuaRocks on the node installs and removes them.
    Luarocks,
    /// They are on the node already; kctl compares them and never changes them.
    Path,
}

/// The plugins of an upgrade whose installed releases needed `--allow-native` or `--allow-shadow`.
#[derive(Clone, Debug, Default)]
pub struct KeptPermissions {
    pub native: BTreeSet<String>,
    pub shadow: BTreeSet<String>,
}
