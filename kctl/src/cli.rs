//! The command line as clap types, one file per noun. It holds no behaviour.
//! The doc comments on commands and arguments are their help texts.
//!
//! Shared arguments come last in a command, each set under its own heading, in the order of use:
//! source, target, rollout, operation.

mod audit;
mod auth;
mod change;
mod cluster;
mod conf;
mod config;
mod dashboard;
mod dev;
mod doctor;
mod export;
mod group;
mod init;
mod installed;
mod node;
mod operation;
mod plugin;
mod release;
mod rocks;
mod trial;
mod undo;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::complete;
pub use audit::*;
pub use auth::*;
pub use change::*;
pub use cluster::*;
pub use conf::*;
pub use config::*;
pub use dashboard::*;
pub use dev::*;
pub use doctor::*;
pub use export::*;
pub use group::*;
pub use init::*;
pub use node::*;
pub use operation::*;
pub use plugin::*;
pub use release::*;
pub use rocks::*;
pub use trial::*;
pub use undo::*;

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
    pub command: Command,
}

#[derive(Clone, Debug, Args)]
pub struct Global {
    /// Format of the results on standard output.
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        help_heading = "Output"
    )]
    pub output: Option<Format>,
    /// Print lists without their header row.
    #[arg(long, global = true, help_heading = "Output")]
    pub no_headers: bool,
    /// gRPC URL of a control plane member; repeatable.
    #[arg(
        long,
        global = true,
        env = "KCTL_SERVER",
        value_name = "URL",
        value_delimiter = ',',
        help_heading = "Connection"
    )]
    pub server: Vec<String>,
    /// Named control plane from the configuration file.
    #[arg(
        long,
        global = true,
        env = "KCTL_CONTEXT",
        value_name = "NAME",
        help_heading = "Connection",
        add = complete::contexts()
    )]
    pub context: Option<String>,
    /// Allow unencrypted connections to other machines.
    #[arg(
        long,
        global = true,
        env = "KCTL_INSECURE",
        help_heading = "Connection"
    )]
    pub insecure: bool,
    /// Work on the Kong of this machine, without a cluster or an agent.
    #[arg(long, global = true, help_heading = "One Kong")]
    pub local: bool,
    /// With --local: configuration file that Kong is started with. Default: as last time, as in its
    /// start command, or /etc/kong/kong.conf.
    #[arg(long, global = true, value_name = "FILE", help_heading = "One Kong")]
    pub conf: Option<PathBuf>,
    /// With --local: prefix directory of Kong. Default: as last time, as in kong.conf, or that of
    /// the running Kong.
    #[arg(long, global = true, value_name = "DIR", help_heading = "One Kong")]
    pub prefix: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    #[value(alias = "human")]
    Table,
    Wide,
    Json,
    Yaml,
    Jsonl,
    Name,
    /// SARIF 2.1.0; `kctl plugin lint` only.
    Sarif,
    /// For a comment on a pull request; `kctl diff` only.
    Markdown,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create, check, install and remove plugins.
    #[command(subcommand)]
    Plugin(PluginCommand),
    /// Configure plugins: for which services, routes and consumers they run, with which values.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Show what `apply` would change.
    ///
    /// Short for `kctl config diff`.
    Diff(DiffArgs),
    /// Make Kong's plugins and configurations match decK files.
    ///
    /// Short for `kctl config apply`.
    Apply(ApplyArgs),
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
