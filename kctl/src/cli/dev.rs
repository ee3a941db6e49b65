//! The arguments and help texts of `kctl dev …`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Clone, Debug, Args)]
pub struct DevArgs {
    #[command(subcommand)]
    pub command: Option<DevCommand>,
    /// Number of control plane members: 1, 3 or 5.
    #[arg(long, default_value_t = 3)]
    pub members: usize,
    /// Number of Kong nodes.
    #[arg(long, default_value_t = 3)]
    pub nodes: usize,
    /// Port of the first dashboard. Default: a free port.
    #[arg(long)]
    pub port: Option<u16>,
    /// Directory for all files. Default: a temporary one.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Run a demo under traffic and exit: install a plugin, stop a bad upgrade, remove the plugin.
    #[arg(long, conflicts_with = "detach")]
    pub once: bool,
    /// Run in the background; `kctl dev down --dir DIR` stops the cluster.
    #[arg(long)]
    pub detach: bool,
    /// Do not restart processes that exit.
    #[arg(long)]
    pub no_restart: bool,
    /// Version of Kong to simulate, 1.2 or later, e.g. 2.8.5.
    #[arg(long, value_name = "VERSION", conflicts_with = "kong")]
    pub kong_version: Option<String>,
    /// Use this Kong executable instead of the simulation; needs --pg.
    #[arg(long, requires = "pg")]
    pub kong: Option<PathBuf>,
    /// Postgres server on this machine for the real Kong: postgres://USER:PASSWORD@127.0.0.1:5432
    #[arg(long, requires = "kong")]
    pub pg: Option<String>,
}

#[derive(Clone, Debug, Subcommand)]
pub enum DevCommand {
    /// Stop a cluster that runs in the background.
    Down {
        /// Directory of the cluster, as given to `kctl dev --dir`.
        #[arg(long)]
        dir: PathBuf,
    },
    #[command(hide = true)]
    Supervise {
        #[arg(long)]
        dir: PathBuf,
    },
}
