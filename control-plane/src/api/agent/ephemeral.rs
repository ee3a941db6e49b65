//! The calls that only agents of ephemeral nodes make. Such nodes join and leave without approval.
//!
//! - `BootSpec` and `BootArtifact` give a node its plugins before Kong starts. Any member answers
//!   them, so that a Kong can start while the cluster has no quorum.
//! - `ReportFailedStart` records that Kong did not start with these plugins.
//! - `Goodbye` removes the node.
//!
//! On an ephemeral node, the random id of the agent's installation (`nonce`) also names the group.

use kctl_net::tls::Token;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::nonce;
use kctl_protocol::proto::agent as pb;
use kctl_protocol::spec::{Failure, NodeSpec};
use kctl_protocol::time::Timestamp;
use kctl_protocol::version::kong_numbers;
use kctl_raft::Consensus;
use kctl_rollout::failed_starts::FailedStart;
use kctl_state::state::access::{check_agent, suggest_node_token};
use kctl_state::state::churn::Departure;
use kctl_state::state::ephemeral::{AgentStart, EphemeralAgent, EphemeralChange, boot_spec};
use kctl_state::state::{ClusterState, Command};

use crate::access::{Privilege, caller, ensure_own_node, wait_for_token};
use crate::api::LocalMember;

const MAX_REPORTED_CHARS: usize = 1100;
/// An agent counts its own starts, but a `BootRequest` does not carry that number.
const UNKNOWN_BOOT_COUNTER: u64 = 0;

/// Reduces a text from an agent to one line, of a length that a status can show.
fn sanitize(reported: &str) -> String {
    reported
        .chars()
        .filter(|c| !c.is_control())
        .take(MAX_REPORTED_CHARS)
        .collect()
}

/// Reads what the agent of an ephemeral node says about itself.
pub(super) fn parse_agent(
    group: GroupName,
    start: AgentStart,
    settings: &pb::Ephemeral,
) -> Result<EphemeralAgent, Fault> {
    if nonce::group(&start.nonce) != Some(group.as_str()) {
        let message =
            format!("the nonce of this agent is not that of an ephemeral node of group {group}");
        return Err(Fault::new(Code::BAD_MESSAGE, message));
    }
    let plugins = settings
        .plugins
        .iter()
        .filter_map(|name| PluginName::parse(name).ok())
        .collect();
    Ok(EphemeralAgent {
        group,
        start,
        forget_after_ms: settings.forget_after_ms,
        plugins,
    })
}

/// Checks that the caller belongs to the agent's group, by its certificate or by a join token.
fn ensure_may_boot(
    state: &ClusterState,
    node: &NodeId,
    agent: &EphemeralAgent,
    token: &str,
) -> Result<(), Fault> {
    let caller = caller()?;
    // The certificate of a decommissioned installation no longer counts, so it needs a token.
    let was_decommissioned = state
        .gone
        .get(node)
        .is_some_and(|gone| gone.nonce == agent.start.nonce);
    match &caller.privilege {
        // The cluster needs no credentials.
        Privilege::All => Ok(()),
        Privilege::Machine(certificate) if caller.node() == Some(node) && !was_decommissioned => {
            check_agent(state, &certificate.holder, &agent.group, &agent.start.nonce)
        }
        _ => check_join_token(state, node, &agent.group, token),
    }
}

fn check_join_token(
    state: &ClusterState,
    node: &NodeId,
    group: &GroupName,
    token: &str,
) -> Result<(), Fault> {
    if token.is_empty() {
        let message = format!("node {node} needs a token to get its plugins");
        let create_token = suggest_node_token(group);
        return Err(Fault::new(Code::JOIN_TOKEN_REQUIRED, message).hint(create_token));
    }
    let token: Token = token.parse()?;
    state
        .access
        .find(&token.id(), &token.hash(), Timestamp::now())?
        .ensure_admits_to(group)
}

/// Serves `Goodbye`.
pub(super) async fn forget(member: &LocalMember, request: pb::GoodbyeRequest) -> Result<(), Fault> {
    member.confirm_leadership().await?;
    ensure_own_node(&caller()?, &request.node)?;
    let node = NodeId::parse(&request.node)?;

    let start = AgentStart {
        nonce: request.install_nonce,
        boot: request.boot_counter,
    };
    let cause = if request.crashed {
        Departure::Crashed
    } else {
        Departure::Stopped
    };
    let change = EphemeralChange::Forget { start, cause };
    member
        .propose(Command::ChangeEphemeral {
            node: node.clone(),
            change,
        })
        .await?;

    tracing::info!(%node, ?cause, "an ephemeral node said goodbye");
    member.inventory.end_lease(&node);
    Ok(())
}

/// For `BootArtifact`: the release that the request names, if the node needs it.
pub(super) async fn find_release(
    member: &LocalMember,
    request: &pb::BootRequest,
) -> Result<Digest, Fault> {
    let (spec, _) = build_spec(member, request).await?;
    let mut releases = spec
        .plugins
        .values()
        .flat_map(|plugin| &plugin.staged)
        .map(|release| release.digest);
    releases
        .find(|digest| digest.to_string() == request.digest)
        .ok_or_else(|| {
            Fault::new(
                Code::ARTIFACT_NOT_FOUND,
                format!("node {} does not need this release", spec.node),
            )
        })
}

pub(super) async fn record_failed_start(
    member: &LocalMember,
    request: pb::FailedStartRequest,
) -> Result<(), Fault> {
    member.confirm_leadership().await?;
    let boot_request = request.boot.unwrap_or_default();
    // A caller may report a failed start if it may fetch the group's plugins.
    let (spec, _) = build_spec(member, &boot_request).await?;

    let pb::Failure { code, message, .. } = request.failure.unwrap_or_default();
    let failed_start = FailedStart {
        group: GroupName::parse(&boot_request.group)?,
        kong_version: sanitize(kong_numbers(&request.kong_version)),
        plugin: sanitize(&request.plugin),
        release: request.digest.parse().ok(),
        failure: Failure::new(Code::parse(&sanitize(&code)), sanitize(&message)),
    };
    tracing::warn!(
        node = %spec.node,
        plugin = failed_start.plugin,
        failure = %failed_start.failure,
        "a Kong did not start"
    );
    member
        .inventory
        .report_failed_start(spec.node, failed_start, member.now());
    Ok(())
}

/// Whether this member knows a leader, has applied the log that it started with, and has current
/// data. A new member has no data yet, and an upgraded member first needs its migration.
async fn is_current(member: &LocalMember) -> bool {
    let consensus = &member.consensus;
    if !consensus.with_state(ClusterState::has_current_data) {
        // Only the leader knows that the whole cluster is still empty.
        return member.confirm_leadership().await.is_ok();
    }
    let has_leader = consensus.watch_leadership().borrow().leader.is_some();
    has_leader && !consensus.is_replaying()
}

/// Waits until a new join token has reached this member. That may need a leader, so a caller
/// that needs no token skips the wait.
async fn wait_for_join_token(
    consensus: &Consensus,
    node: &NodeId,
    token: &str,
) -> Result<(), Fault> {
    let caller = caller()?;
    let has_own_certificate = caller.node() == Some(node);
    if has_own_certificate || caller.privilege == Privilege::All {
        return Ok(());
    }
    let Ok(token) = token.parse::<Token>() else {
        // `ensure_may_boot` reports a missing or malformed token.
        return Ok(());
    };
    wait_for_token(consensus, &token).await
}

/// Checks the caller's certificate or join token, and computes the spec of its node.
/// Also returns [`is_current`].
pub(super) async fn build_spec(
    member: &LocalMember,
    request: &pb::BootRequest,
) -> Result<(NodeSpec, bool), Fault> {
    let node = NodeId::parse(&request.node)?;
    let group = GroupName::parse(&request.group)?;
    let start = AgentStart {
        nonce: request.install_nonce.clone(),
        boot: UNKNOWN_BOOT_COUNTER,
    };
    let agent = parse_agent(group, start, &request.ephemeral.clone().unwrap_or_default())?;

    wait_for_join_token(&member.consensus, &node, &request.token).await?;

    let is_current = is_current(member).await;
    member.with_state(|state| {
        // The empty state of a new member must not pass for a group without plugins.
        if !is_current && !state.groups.contains_key(&agent.group) {
            let message = format!(
                "this member has no leader and does not know group {}",
                agent.group
            );
            return Err(
                Fault::new(Code::NO_QUORUM, message).hint("start members until a majority runs")
            );
        }
        ensure_may_boot(state, &node, &agent, &request.token)?;
        Ok((boot_spec(state, &node, agent), is_current))
    })
}
