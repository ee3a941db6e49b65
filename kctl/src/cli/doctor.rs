//! The arguments and help texts of `kctl doctor`.

use std::path::PathBuf;

use clap::Args;
use kctl_client::names::{NameKind, TakesName as _};

#[derive(Clone, Debug, Args)]
pub struct DoctorArgs {
    /// Only this node; repeatable.
    #[arg(long = "node", value_name = "NODE", conflicts_with = "local", takes_name = NameKind::Node)]
    pub node: Vec<String>,
    /// Check the Kong on this machine; needs no control plane and no agent.
    #[arg(long)]
    pub local: bool,
    /// Configuration file that Kong is started with. Default: /etc/kong/kong.conf, or only the
    /// `KONG_…` variables.
    #[arg(long, value_name = "FILE", requires = "local")]
    pub conf: Option<PathBuf>,
    /// Prefix directory of Kong. Default: KONG_PREFIX, or as in kong.conf.
    #[arg(long, value_name = "DIR", requires = "local")]
    pub prefix: Option<PathBuf>,
    /// Custom nginx template that Kong is started with. Default: as in its systemd unit or command
    /// line.
    #[arg(long, value_name = "FILE", requires = "local")]
    pub nginx_conf: Option<PathBuf>,
    /// Executable of Kong. Default: `kong` in PATH.
    #[arg(long, value_name = "BIN", requires = "local")]
    pub kong: Option<PathBuf>,
    /// File with the `Kong-Admin-Token` for the Admin API of Kong Enterprise.
    #[arg(
        long,
        value_name = "FILE",
        requires = "local",
        help_heading = "Admin API"
    )]
    pub admin_token_file: Option<PathBuf>,
    /// Client certificate (PEM) for an Admin or Status API that requires one.
    #[arg(long, value_name = "FILE", requires_all = ["local", "admin_key_file"], help_heading = "Admin API")]
    pub admin_cert_file: Option<PathBuf>,
    /// Key (PEM) of the client certificate.
    #[arg(
        long,
        value_name = "FILE",
        requires = "admin_cert_file",
        help_heading = "Admin API"
    )]
    pub admin_key_file: Option<PathBuf>,
    /// Print a report to attach to a bug: versions, and which checks work. It has no names, values
    /// or messages of Kong. With --local, it also tries a preflight and a rehearsal.
    #[arg(long, conflicts_with = "fix")]
    pub report: bool,
    /// Repair what kctl can repair, then check again.
    #[arg(long)]
    pub fix: bool,
    /// With --fix: also run new migrations of custom plugins; never Kong's own.
    #[arg(long, requires = "fix")]
    pub migrations: bool,
    /// With --fix: do not ask for confirmation.
    #[arg(short, long, requires = "fix")]
    pub yes: bool,
}
