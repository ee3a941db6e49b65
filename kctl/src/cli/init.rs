//! The arguments and help texts of `kctl cluster init` and `kctl node init`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, value_parser};
use kctl_client::options::parse_duration;
use kctl_net::tls::JOIN_TOKEN_VAR;

#[derive(Clone, Debug, Args)]
#[command(
    group = ArgGroup::new("cluster").args(["address", "join_token"]).required(true).multiple(true)
)]
pub struct MemberInitArgs {
    /// IP address or host name of this machine, as the other machines reach it.
    ///
    /// Default with --join-token: the address from which this machine reaches the cluster.
    #[arg(long, value_name = "HOST")]
    pub address: Option<String>,
    /// Port for kctl and agents; the dashboard and Raft use the next two. Default: 7101.
    #[arg(long, value_parser = value_parser!(u16).range(1024..=65533))]
    pub port: Option<u16>,
    /// Join the cluster that created this token, instead of starting a new one.
    #[arg(long, value_name = "TOKEN", env = JOIN_TOKEN_VAR, hide_env_values = true)]
    pub join_token: Option<String>,
    #[command(flatten)]
    pub run: InitArgs,
}

#[derive(Clone, Debug, Args)]
pub struct NodeInitArgs {
    /// The token that `kctl cluster init` or `kctl node token create` printed.
    #[arg(long, value_name = "TOKEN", env = JOIN_TOKEN_VAR, hide_env_values = true)]
    pub join_token: String,
    /// Group that the token was created for. Default: the group named default.
    #[arg(long)]
    pub group: Option<String>,
    /// Name of the node. Default: made from the host name.
    #[arg(long, conflicts_with = "ephemeral")]
    pub name: Option<String>,
    /// The machine may vanish or be cloned, as in an autoscaling group.
    ///
    /// The node takes its name from the host name at each start, and keeps the token to join again.
    #[arg(long)]
    pub ephemeral: bool,
    /// Executable of Kong. Default: as in its systemd unit, or `kong` in PATH.
    #[arg(long, value_name = "BIN", help_heading = "Kong")]
    pub kong: Option<PathBuf>,
    /// Configuration file that Kong is started with. Default: as in its start command, or
    /// /etc/kong/kong.conf.
    #[arg(long, value_name = "FILE", help_heading = "Kong")]
    pub conf: Option<PathBuf>,
    /// Prefix directory of Kong. Default: that of the running Kong, or as in its unit or kong.conf.
    #[arg(long, value_name = "DIR", help_heading = "Kong")]
    pub prefix: Option<PathBuf>,
    /// Custom nginx template that Kong is started with. Default: as in its systemd unit or command
    /// line.
    #[arg(long, value_name = "FILE", help_heading = "Kong")]
    pub nginx_conf: Option<PathBuf>,
    #[command(flatten)]
    pub run: InitArgs,
}

#[derive(Clone, Debug, Args)]
pub struct InitArgs {
    /// Check the machine and the token, and list the steps; change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Stop waiting for the cluster after this time; a daemon that was started keeps trying.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "2m")]
    pub timeout: Duration,
}
