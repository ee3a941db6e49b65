//! The arguments and help texts of `kctl node …`.

use clap::{Args, Subcommand};
use kctl_client::names::{NameKind, TakesName as _};
use kctl_client::options::{self, FlowArgs, ImmediateArgs, ReasonArgs};

use super::auth::JoinTokenCommand;
use super::init::NodeInitArgs;

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Set up the Kong on this machine as a node.
    ///
    /// It needs root. It finds Kong, writes /etc/kctl/agent.toml, installs the boot gate into
    /// Kong's systemd unit, starts the agent and waits until the node is live. Kong keeps running.
    /// A repeat does only what is missing.
    Init(NodeInitArgs),
    /// List nodes.
    List,
    /// Show one node.
    Get {
        /// Name of the node.
        #[arg(takes_name = NameKind::Node)]
        id: String,
    },
    /// Create tokens with which new nodes join.
    #[command(subcommand)]
    Token(JoinTokenCommand),
    /// Manage plugins that were put on a node without kctl.
    ///
    /// Nothing on the node changes.
    Adopt(AdoptArgs),
    /// Accept nodes that were rejected after a restore, reinstall or decommission.
    ///
    /// Nothing on the nodes changes. A restored cluster takes over the releases that its approved
    /// nodes run. It also rejects the backup's tokens until an administrator names them here.
    Approve(ApproveArgs),
    /// Change nothing on these nodes until `unhold`.
    Hold(NodesArgs),
    /// Allow changes on held or drained nodes again.
    ///
    /// Drained nodes return to their load balancers.
    #[command(visible_alias = "undrain")]
    Unhold(NodesArgs),
    /// Hold nodes and take them out of their load balancers.
    ///
    /// The agent runs the drain command from its configuration file.
    Drain(NodesArgs),
    /// Retry failed changes on these nodes now.
    Reconcile(NodesArgs),
    /// Remove a node from the cluster permanently.
    ///
    /// kctl waits until Kong on the node has stopped or loads no plugins of kctl any more. With
    /// --keep-plugins, it waits only until the agent has stopped managing them.
    Decommission(DecommissionArgs),
}

#[derive(Clone, Debug, Args)]
pub struct NodesArgs {
    /// Names of the nodes.
    #[arg(required = true, takes_name = NameKind::Node)]
    pub nodes: Vec<String>,
    #[command(flatten)]
    pub change: ImmediateArgs,
}

#[derive(Clone, Debug, Args)]
pub struct DecommissionArgs {
    /// Name of the node.
    #[arg(takes_name = NameKind::Node)]
    pub node: String,
    /// Confirm that the machine no longer exists, so that kctl need not wait for it.
    ///
    /// An error while the node's agent is connected.
    #[arg(long)]
    pub attest: bool,
    /// Leave the plugins on the node; its Kong keeps running and restarts without kctl.
    #[arg(long, conflicts_with = "attest")]
    pub keep_plugins: bool,
    /// Cancel a decommission that is still waiting; the node gets its group's plugins again.
    #[arg(long, conflicts_with_all = ["attest", "keep_plugins"])]
    pub cancel: bool,
    #[command(flatten)]
    pub change: ImmediateArgs,
    /// Return at once; do not wait for the node.
    #[arg(long)]
    pub detach: bool,
    /// Stop waiting after this time; the change continues.
    #[arg(long, value_name = "DURATION", value_parser = options::parse_duration)]
    pub timeout: Option<std::time::Duration>,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Clone, Debug, Args)]
pub struct ApproveArgs {
    /// Names of the nodes, or token/ID for a token from the backup.
    #[arg(takes_name = NameKind::Node)]
    pub nodes: Vec<String>,
    /// All rejected nodes.
    #[arg(long)]
    pub all_nodes: bool,
    #[command(flatten)]
    pub reason: ReasonArgs,
    /// Show which nodes would be accepted; change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Clone, Debug, Args)]
pub struct AdoptArgs {
    /// Name of the node.
    #[arg(takes_name = NameKind::Node)]
    pub node: String,
    /// Plugins to manage. Default: all that the agent found.
    #[arg(takes_name = NameKind::FoundPlugin)]
    pub plugins: Vec<String>,
    #[command(flatten)]
    pub flow: FlowArgs,
}
