//! The command line as clap types, one file per noun. It holds no behaviour. The doc comments on
//! commands and arguments are their help texts. The options that another crate reads are in its
//! module `args`, or in [`kctl_client::options`].
//!
//! Shared arguments come last in a command, each set under its own heading, in the order of use:
//! source, target, rollout, operation.

mod audit;
mod auth;
mod cluster;
mod conf;
mod config;
mod dashboard;
mod dev;
mod doctor;
mod group;
mod history;
mod init;
mod installed;
mod node;
mod operation;
mod plugin;
mod release;
mod rocks;

use std::path::PathBuf;

pub use audit::*;
pub use auth::*;
use clap::{Parser, Subcommand};
pub use cluster::*;
pub use conf::*;
pub use config::*;
pub use dashboard::*;
pub use dev::*;
pub use doctor::*;
pub use group::*;
pub use history::*;
pub use init::*;
use kctl_apply::args::ApplyArgs;
use kctl_client::global_flags::Global;
pub use node::*;
pub use operation::*;
pub use plugin::*;
pub use release::*;
pub use rocks::*;

#[derive(Debug, Parser)]
#[command(
    name = "kctl",
    version,
    about = "Lifecycle control plane for Kong Gateway plugins",
    propagate_version = true
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: CliCommand,
}

#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Create, check, install and remove plugins.
    #[command(subcommand)]
    Plugin(PluginCommand),
    /// Configure plugins: for which services, routes and consumers they run, with which values.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Show what `apply` would change: releases, files, fields and values.
    ///
    /// It lints changed plugins, and validates the values with their new schemas.
    Diff(DiffArgs),
    /// Make Kong's plugins and configurations match decK files.
    ///
    /// It checks the whole plan first. Then it installs releases, writes configurations, and
    /// removes plugins. Waves, bakes and probes apply to releases only.
    Apply(ApplyArgs),
    /// List what each command changed, newest first; or show one change.
    ///
    /// A change has the releases, configurations and removals of one command. Secret values are
    /// masked. `-o wide` shortens nothing.
    History(HistoryArgs),
    /// Take a change back and keep later ones, or return to an earlier state.
    ///
    /// kctl prints the plan first, and asks on a terminal. Without a terminal it needs an ID, --to
    /// or --yes. Only --to returns to a state that was taken back because it harmed clients. Waves,
    /// bakes and probes apply to releases only.
    Undo(Box<UndoArgs>),
    /// Follow, pause, retry and abort operations.
    #[command(subcommand)]
    Operation(OperationCommand),
    /// Set up, show, adopt, hold, drain and decommission nodes.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Show groups of nodes; set their maintenance windows and holds.
    #[command(subcommand)]
    Group(GroupCommand),
    /// Set up and manage control plane members and backups.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Log in and out; create tokens for people and scripts.
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Choose between control planes.
    #[command(subcommand)]
    Context(ContextCommand),
    /// Show members, nodes, plugins, running operations and what needs attention.
    ///
    /// Of more than 20 nodes it shows counts and the exceptions; `-o wide` shows all.
    Status {
        /// Print the status again after every change.
        #[arg(short, long)]
        watch: bool,
    },
    /// Open the dashboard in a browser, already logged in.
    ///
    /// kctl serves it on 127.0.0.1 with your credentials until Ctrl-C. The link that it prints logs
    /// in one browser.
    Dashboard(DashboardArgs),
    /// List who changed what and why, oldest first.
    Audit(AuditArgs),
    /// Find problems of the cluster, of a node or of the Kong on this machine.
    ///
    /// Root causes come first. Exit code 0: no problems; 2: warnings only; 1: errors. Notes on
    /// what the access log lacks do not count; with --local, they have the settings to change.
    Doctor(DoctorArgs),
    /// Explain an error code: what it means, its cause and what to do.
    Explain {
        /// A code such as PLUGIN_BUSY. Without one, kctl lists all codes.
        code: Option<String>,
    },
    /// Run a whole cluster on this machine, with simulated Kong nodes unless --kong names a real
    /// Kong.
    Dev(DevArgs),
    /// Read or edit the `plugins` list of a kong.conf; needs no control plane.
    #[command(subcommand)]
    Conf(ConfCommand),
    /// Print the versions of kctl and the control plane.
    Version,
    /// Print a shell completion script.
    ///
    /// It also completes the names of plugins, nodes, groups, operations and contexts. Load it with
    /// `source <(kctl completion bash)`, the same for zsh, or `kctl completion fish | source`.
    Completion {
        /// The shell that will run the script.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages of kctl and its daemons into a directory.
    #[command(hide = true)]
    Manual {
        dir: PathBuf,
        /// Write the generated pages of docs/ instead.
        #[arg(long)]
        markdown: bool,
    },
}
