//! The arguments and help texts of `kctl operation …`.

use std::time::Duration;

use clap::{Args, Subcommand};
use kctl_client::complete;
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{ImmediateArgs, ProgressStyle, parse_duration};

#[derive(Debug, Subcommand)]
pub enum OperationCommand {
    /// List operations, newest first.
    List {
        /// Show at most this many operations.
        #[arg(long, value_name = "N", default_value_t = 50)]
        limit: u32,
        /// Only running and paused operations.
        #[arg(long)]
        running: bool,
    },
    /// Show one operation, or all operations of a batch.
    Status {
        #[command(flatten)]
        name: OperationName,
        /// Watch until it ends.
        #[arg(short, long)]
        watch: bool,
        /// Stop watching after this time.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        timeout: Option<Duration>,
    },
    /// List the events of an operation, with Kong's own error messages.
    Logs {
        #[command(flatten)]
        name: OperationName,
        /// Only events of this node.
        #[arg(long, value_name = "NODE", takes_name = NameKind::Node)]
        node: Option<String>,
    },
    /// Start no further nodes; nodes at work finish their step.
    Pause(InterventionArgs),
    /// Continue a paused operation and watch it.
    Resume(FollowArgs),
    /// Start the next wave now, without waiting for the end of --bake or --pause-after.
    Promote(FollowArgs),
    /// Repeat the step at which an operation paused, and watch it.
    ///
    /// Nodes that have finished the step are not touched again.
    Retry {
        #[command(flatten)]
        follow: FollowArgs,
        /// Only on failed nodes.
        #[arg(long)]
        failed_only: bool,
    },
    /// Continue an operation without one node.
    ///
    /// The operation ends as partial (exit code 3). The node catches up when it is back.
    Excuse {
        #[command(flatten)]
        intervention: InterventionArgs,
        /// Node to leave out.
        #[arg(long, value_name = "NODE", takes_name = NameKind::Node)]
        node: String,
    },
    /// Cancel an operation and restore the previous state.
    ///
    /// A removal can be aborted until it deletes files; kctl then restores the plugin and its
    /// configurations. The command that started the operation exits with 3.
    Abort(FollowArgs),
}

#[derive(Clone, Debug, Args)]
pub struct OperationName {
    /// Number of a change, or name of a plugin.
    ///
    /// A name means the plugin's running operation, else its newest. The `id` or `batch` of an
    /// operation's JSON works too.
    #[arg(takes_name = NameKind::Operation, add = complete::operations(complete::Operations::Recent))]
    pub id: String,
    /// Group of the change or the plugin. A number without it is a change of the default group.
    #[arg(long, value_name = "GROUP", takes_name = NameKind::Group)]
    pub group: Option<String>,
}

#[derive(Clone, Debug, Args)]
#[command(mut_arg("id", |id| id.add(complete::operations(complete::Operations::Running))))]
pub struct InterventionArgs {
    #[command(flatten)]
    pub name: OperationName,
    #[command(flatten)]
    pub change: ImmediateArgs,
    /// UUID of the request. A retry with the same UUID changes nothing twice.
    #[arg(long, value_name = "UUID")]
    pub request_id: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct FollowArgs {
    #[command(flatten)]
    pub intervention: InterventionArgs,
    /// Return at once; do not watch the operation.
    #[arg(long)]
    pub detach: bool,
    /// Stop watching after this time; the operation continues.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub timeout: Option<Duration>,
    /// Format of the progress on standard error.
    #[arg(
        long,
        value_enum,
        value_name = "STYLE",
        default_value = "auto",
        help_heading = "Output"
    )]
    pub progress: ProgressStyle,
}
