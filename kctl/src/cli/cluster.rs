//! The arguments and help texts of `kctl cluster …`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{ReasonArgs, parse_duration};

use super::auth::{CaCommand, JoinTokenCommand};
use super::init::MemberInitArgs;

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Set up this machine as a member: the first of a new encrypted cluster, or a further one with
    /// --join-token.
    ///
    /// It needs root. It writes /etc/kctl/member.toml, creates the user kctl, starts the member and
    /// waits until it votes. On the first member it also logs you in and prints the commands for
    /// the other machines. A repeat does only what is missing.
    Init(MemberInitArgs),
    /// Show the members and the leader.
    Status,
    /// List members.
    Members,
    /// Add a member that waits to join.
    ///
    /// Start the member first, with a new id, an empty data_dir and `join` in its configuration. A
    /// member with a join token, as from `kctl cluster init`, is added without this command.
    Join {
        /// gRPC URL of the new member.
        #[arg(value_name = "URL")]
        address: String,
        #[command(flatten)]
        change: MemberArgs,
    },
    /// Create tokens with which new members join.
    #[command(subcommand)]
    Token(JoinTokenCommand),
    /// Replace or show the authority that issues the certificates of members and agents.
    #[command(subcommand)]
    Ca(CaCommand),
    /// Turn on encryption and credentials in a running cluster.
    ///
    /// Members and agents change over while operations continue. Plain connections are rejected
    /// once all of them use TLS.
    Encrypt {
        /// Do not wait for nodes that are away; these need a join token afterwards.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        reason: ReasonArgs,
        /// Stop waiting after this time.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "5m")]
        timeout: Duration,
    },
    /// Remove a member permanently. Its id cannot be used again.
    Remove {
        /// Id of the member.
        #[arg(takes_name = NameKind::Member)]
        id: u64,
        #[command(flatten)]
        change: MemberArgs,
        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    /// Make another member the leader.
    TransferLeader {
        /// Id of the new leader. Default: the most up-to-date voter.
        #[arg(takes_name = NameKind::Member)]
        id: Option<u64>,
    },
    /// Write a backup of the control plane and all plugin files into one file.
    Backup {
        /// File to write.
        file: PathBuf,
        /// Replace an existing file.
        #[arg(long)]
        force: bool,
    },
    /// Check a backup file and show what it contains; works offline.
    Inspect {
        /// The backup file.
        file: PathBuf,
    },
    /// Create a member of a new cluster from a backup; works offline.
    ///
    /// Run it once for each member of the new cluster, with the same file and the same --epoch. The
    /// new cluster rejects agents of the old one until you approve them with `kctl node approve`.
    Restore(RestoreArgs),
}

#[derive(Clone, Debug, Args)]
pub struct MemberArgs {
    #[command(flatten)]
    pub reason: ReasonArgs,
    /// Validate the request; change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Return once the leader has accepted the change; do not wait for its end.
    #[arg(long)]
    pub detach: bool,
    /// Stop waiting after this time; the change continues.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "2m")]
    pub timeout: Duration,
}

#[derive(Clone, Debug, Args)]
pub struct RestoreArgs {
    /// The backup file.
    pub file: PathBuf,
    /// Configuration file of the new member, with its id, data_dir and the members of the new
    /// cluster.
    #[arg(long, value_name = "FILE", env = "KCTL_MEMBER_CONFIG")]
    pub config: PathBuf,
    /// Empty directory to restore into. Default: data_dir of the configuration.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Number of the new cluster. Leave it out for the first member, then repeat the number that
    /// kctl printed.
    #[arg(long)]
    pub epoch: Option<u64>,
}
