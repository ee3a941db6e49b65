//! Tells the control plane that an ephemeral node has ended, so that nothing waits for it. A
//! goodbye that does not arrive only costs time: the node is then forgotten for its silence.
//!
//! An ephemeral node comes and goes without a person, such as a container.

use std::time::Duration;

use futures_util::future::select_ok;
use kctl_net::network::Dialer;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::spec::KongState;
use kctl_reconcile::gateway::Runtime;

use crate::certificates::{self, Certificates};
use crate::config::NodeAgentConfig;
use crate::leader::{self, connect};
use crate::ledger::Ledger;

/// A container has only seconds to end.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a Kong that was asked to end together with its agent.
const KONG_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// How the node's Kong ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KongEnding {
    /// Kong was asked to stop.
    Stopped,
    Crashed,
}

/// Whether the stopping agent should say goodbye: only if its Kong ends too. Otherwise the cluster
/// would forget a Kong that still serves.
pub(crate) async fn is_due(gateway: &dyn Runtime) -> bool {
    let kong_exit = async {
        while gateway.observe().await.facts.state != KongState::Down {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    is_machine_shutting_down().await
        || tokio::time::timeout(KONG_EXIT_TIMEOUT, kong_exit)
            .await
            .is_ok()
}

/// Whether the whole machine shuts down. Kong still runs then, because systemd stops the agent
/// first.
async fn is_machine_shutting_down() -> bool {
    let mut systemctl = tokio::process::Command::new("systemctl");
    systemctl.arg("is-system-running").kill_on_drop(true);
    let outcome = tokio::time::timeout(SYSTEMCTL_TIMEOUT, systemctl.output()).await;
    matches!(outcome, Ok(Ok(output)) if output.stdout.starts_with(b"stopping"))
}

/// Removes the node from the cluster. Call it once the agent has ended: the control plane hands its
/// tasks on at once.
pub(crate) async fn say(config: &NodeAgentConfig, ending: KongEnding) {
    // A node that has never joined is unknown to the cluster.
    if certificates::has_to_join(config) {
        return;
    }

    let outcome = tokio::time::timeout(GOODBYE_TIMEOUT, send_to_leader(config, ending))
        .await
        .unwrap_or_else(|_elapsed| {
            Err(Fault::new(Code::UNREACHABLE, "no leader answered in time"))
        });
    match outcome {
        Ok(()) => tracing::info!("this node has left the cluster"),
        Err(fault) => {
            tracing::warn!(
                %fault,
                "cannot say goodbye; the cluster will forget this node by itself"
            )
        }
    }
}

/// Sends the goodbye, and retries while the cluster has no leader.
async fn send_to_leader(config: &NodeAgentConfig, ending: KongEnding) -> Result<(), Fault> {
    let record = Ledger::peek(&config.state_dir)?;
    let (dialer, members) = Certificates::load(config)?.dialer_and_members(config)?;
    let request = pb::GoodbyeRequest {
        node: config.node.to_string(),
        // These two, from the agent's state file, identify the installation and its last start.
        install_nonce: record.nonce,
        boot_counter: record.boot,
        crashed: ending == KongEnding::Crashed,
    };

    loop {
        // Ask all members at once, because one that is down would take all the time.
        let calls = members
            .all()
            .into_iter()
            .map(|url| Box::pin(send_to_member(&dialer, url, &request)));
        match select_ok(calls).await {
            Ok(_) => return Ok(()),
            Err(Fault {
                code: Code::NO_QUORUM | Code::NOT_LEADER,
                ..
            }) => tokio::time::sleep(RETRY_PAUSE).await,
            Err(fault) => return Err(fault),
        }
    }
}

async fn send_to_member(
    dialer: &Dialer,
    url: String,
    request: &pb::GoodbyeRequest,
) -> Result<(), Fault> {
    let answer = connect(dialer, &url).await?.goodbye(request.clone()).await;
    match answer.map_err(leader::fault) {
        Ok(_) => Ok(()),
        // Another start has replaced this one, so there is nothing to remove.
        Err(fault) if fault.code == Code::SUPERSEDED => Ok(()),
        Err(fault) => Err(fault),
    }
}
