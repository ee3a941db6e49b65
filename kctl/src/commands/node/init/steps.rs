//! The steps of `kctl node init` that are specific to a node. [`kctl_setup`] calls those that the
//! machine still needs, through [`SetupRole`].
//!
//! When the node joins, it stores its spec in the agent's state file. The boot gate makes Kong's
//! plugins match that before Kong starts.

use std::fs;
use std::time::Duration;

use kctl_client::query::get_node;
use kctl_client::{Client, plain_note};
use kctl_node_agent::boot_gate::{self, BootGateOptions, BootObstacle, BootOutcome, NextStep};
use kctl_node_agent::ledger::Ledger;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::node_state::NodeState;
use kctl_protocol::proto::v1::NodeView;
use kctl_setup::execute::SetupRole;
use kctl_setup::machine;
use kctl_setup::service::POLL_INTERVAL;

use super::Node;

/// How long the boot gate waits for a member before it uses the spec that `join` has just stored.
const GATE_WAIT: Duration = Duration::from_secs(5);

impl SetupRole for Node {
    async fn join(&self) -> Result<(), Fault> {
        let state_dir = &self.config.state_dir;
        // The agent would reject a state directory with another node's name.
        if self.has_failed_attempt_under_other_name() {
            fs::remove_dir_all(state_dir).map_err(|e| machine::write_error(state_dir, &e))?;
        }

        let is_state_dir_new = !machine::exists(state_dir);
        let Err(fault) = boot_gate::enroll(&self.config).await else {
            return Ok(());
        };
        // A rejected token must leave the machine as it was. But keep a certificate that the node
        // has got, for the next attempt.
        if is_state_dir_new && self.certificates()?.chain.is_empty() {
            let _best_effort = fs::remove_dir_all(state_dir);
        }
        Err(self.replace_hint(fault))
    }

    /// Gives the agent the plugins that were installed with `--local`, without a cluster.
    fn take_over(&self) -> Result<(), Fault> {
        match &self.local {
            Some(local) => local.hand_over(&self.config),
            None => Ok(()),
        }
    }

    async fn prepare_kong(&self) {
        let options = BootGateOptions {
            wait: GATE_WAIT,
            best_effort: false,
            fallback: None,
            registers: true,
            // This command does not start Kong, so the gate tests that the plugins load.
            next_step: NextStep::Exits,
        };
        match boot_gate::prepare_node(&self.config, &options).await {
            Ok(BootOutcome {
                sentence,
                untested: Some(why),
                ..
            }) => {
                plain_note!(
                    "▲ Kong will start with {sentence}\n  the plugins were not tested: {why}"
                );
            }
            Ok(report) => plain_note!("✔ Kong will start with {}", report.sentence),
            // Failures are only warnings, so that the agent still starts. An install through the
            // agent can then repair a Kong that is down.
            Err(BootObstacle::Other(fault)) => {
                plain_note!(
                    "▲ the boot gate could not prepare Kong: {fault}\n  {}",
                    fault.hint
                )
            }
            Err(BootObstacle::Plugin(fault)) => {
                plain_note!(
                    "▲ the boot gate would not let Kong start: {fault}\n  {}",
                    fault.hint
                )
            }
        }
    }

    async fn wait_until_ready(&self) -> Result<(), Fault> {
        loop {
            match self.fetch_view().await {
                Ok(view) if has_running_agent(&view) => return Ok(()),
                Err(fault)
                    if matches!(
                        fault.code,
                        Code::CERTIFICATE_REVOKED | Code::CERTIFICATE_EXPIRED
                    ) =>
                {
                    return Err(fault
                        .hint("stop the agent, then run a new line from: kctl node token create"));
                }
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

impl Node {
    /// Whether an earlier `init` has left a state file with another node name, but got no spec from
    /// the cluster and wrote no agent.toml.
    fn has_failed_attempt_under_other_name(&self) -> bool {
        if !self.lacked_agent_toml {
            return false;
        }
        let Ok(state) = Ledger::peek(&self.config.state_dir) else {
            return false;
        };
        let has_other_name = state
            .node
            .as_ref()
            .is_some_and(|name| *name != self.config.node);
        has_other_name && state.spec.is_none()
    }

    /// Asks the cluster about this node, with the node's own certificate.
    async fn fetch_view(&self) -> Result<NodeView, Fault> {
        let certificates = self.certificates()?;
        let urls = self
            .config
            .control_plane
            .iter()
            .chain(&self.token.token.members)
            .chain(&certificates.members);
        let members = urls
            // Only a TLS connection can present the certificate.
            .map(|url| url.replacen("http://", "https://", 1))
            .collect();

        let client = Client::with_machine_certificate(members, certificates)?;
        get_node(&client, self.config.node.as_str()).await
    }

    /// Gives an error of joining a hint that fits this command's options.
    fn replace_hint(&self, fault: Fault) -> Fault {
        let node = &self.config.node;
        match fault.code {
            Code::WRONG_GROUPING => {
                fault.hint("give --group the group that the token was created for")
            }
            Code::NODE_ID_IN_USE | Code::CERTIFICATE_REVOKED if self.lacked_agent_toml => {
                let hint = format!(
                    "choose another --name; or, if this machine replaces that node: \
                     kctl node approve {node}, then run this command again"
                );
                fault.hint(hint)
            }
            _ => self.token.replace_hint(fault),
        }
    }
}

/// Whether the cluster has heard from the node's agent. The state alone does not tell, because a
/// node also counts as live for a while after `join`. Only the running agent reports which
/// generation (version) of its spec it has.
fn has_running_agent(view: &NodeView) -> bool {
    let is_connected = matches!(
        NodeState::parse(&view.state),
        NodeState::Live | NodeState::Held | NodeState::Draining | NodeState::Leaving
    );
    is_connected && view.observed_generation > 0
}
