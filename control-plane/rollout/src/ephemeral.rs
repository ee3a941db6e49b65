//! Makes the leader's decisions about *ephemeral* nodes, such as pods, which come and go without a
//! person's approval. [`kctl_state::state::ephemeral`] applies the decisions.
//!
//! - [`decide_arrival`] decides whether a connecting agent may take its node's name.
//! - `plan_expiry` lets operations go on without a silent node, and later forgets it.
//! - `find_failure` and `check_nodes_remain` stop or delay an operation whose nodes have gone.

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, KongFacts};
use kctl_protocol::time::Timestamp;
use kctl_state::state::churn::{self, Departure};
use kctl_state::state::command::Command;
use kctl_state::state::ephemeral::{
    AgentStart, EphemeralAgent, EphemeralChange, find_unwanted_plugins,
};
use kctl_state::state::maintenance::known_since;
use kctl_state::state::model::{ClusterState, Node, NodeFacts};
use kctl_state::state::operation::Operation;
use kctl_state::state::target::Target;

use super::clones;
use super::fleet::{Fleet, Liveness, RejectReason};
use super::lease::{LEASE_MARGIN_MS, LEASE_MS};
use super::round::PlanningRound;
use super::waiting::WaitingOn;

/// How many nodes may vanish in a wave in addition to `max_failures`. A single loss is often
/// unrelated to the release.
const VANISHED_BY_CHANCE: usize = 1;

/// What the leader does with the agent of an ephemeral node that connects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// The node is registered, so its agent only started or connected again.
    Known,
    /// The session begins once this is committed.
    New(Box<Command>),
    /// A person has to approve the agent: the name belongs to a permanent node, or the node was
    /// decommissioned.
    Rejected(RejectReason),
    /// The agent that has the name is connected. Both Kongs run, so the node counts as cloned.
    Clone(Fault),
    /// The agent that had the name may still write to Kong's database. The new one tries again.
    Early(Fault),
}

/// The agent of an ephemeral node that connects, and what the leader knows about its name.
#[derive(Clone, Debug)]
pub struct Newcomer<'a> {
    pub node: &'a NodeId,
    pub agent: EphemeralAgent,
    pub kong: &'a KongFacts,
    /// Why the agent is not the registered one, if so; see [`super::fleet::find_reject_reason`].
    pub mismatch: Option<RejectReason>,
    /// An agent is already connected under this name.
    pub connected: bool,
}

/// Decides what happens to the agent of an ephemeral node that connects.
pub fn decide_arrival(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    newcomer: Newcomer<'_>,
) -> Arrival {
    let node = newcomer.node;
    let agent = newcomer.agent;
    let record = state.nodes.get(node);

    if let Some(reason) = newcomer.mismatch {
        // Another agent asks for the name. Without approval, it may take only the name of an
        // ephemeral node, and only after the former agent has stopped working.
        if !state.is_ephemeral(node) {
            return Arrival::Rejected(reason);
        }
        if newcomer.connected {
            return Arrival::Clone(clones::fault(node));
        }
        if may_still_write_to_kong(state, fleet, now, node) {
            let message =
                format!("the former agent of node {node} may work until its lease expires");
            return Arrival::Early(Fault::new(Code::NODE_ID_IN_USE, message));
        }
    } else if can_keep_record(state, node, &agent) {
        return Arrival::Known;
    }

    // The facts of a former pod with this name say nothing about the new one's Kong.
    let own_record = record.filter(|record| record.nonce == agent.start.nonce);
    let facts = NodeFacts::from_report(own_record, newcomer.kong);
    let change = EphemeralChange::Arrive {
        agent,
        facts,
        // The log position of the name's current registration, to detect an outdated command.
        replaces: known_since(state, node),
    };
    Arrival::New(Box::new(Command::ChangeEphemeral {
        node: node.clone(),
        change,
    }))
}

/// Whether the agent that has the name may still hold the lease for a task in Kong's
/// database.
fn may_still_write_to_kong(
    state: &ClusterState,
    fleet: &Fleet,
    now: Timestamp,
    node: &NodeId,
) -> bool {
    // Wait for both leases: the one that this leader knows of (`busy_until`), and one that the
    // former leader may have renewed just before this one took over.
    let inherited_lease_end = fleet.leader_since.plus_ms(LEASE_MS + LEASE_MARGIN_MS);
    let lease_end = fleet.busy_until(node).max(inherited_lease_end);
    is_applier(state, node) && now < lease_end
}

/// Whether an agent that connects again can go on with the existing record of its ephemeral
/// node.
///
/// It needs a new record if operations have gone on without the silent node. The same holds
/// if it has unwanted plugins, for example because its Kong started with the spec of a
/// lagging member.
fn can_keep_record(state: &ClusterState, node: &NodeId, agent: &EphemeralAgent) -> bool {
    let Some(record) = state.nodes.get(node) else {
        return false;
    };
    record.ephemeral.is_some()
        && record.silent_since().is_none()
        && find_unwanted_plugins(state, node, &agent.group, &agent.plugins).is_empty()
}

/// Whether the node is the one that changes plugin configurations in Kong, for an operation or for
/// its group.
fn is_applier(state: &ClusterState, node: &NodeId) -> bool {
    let of_operations = state.live_operations().map(Operation::applier_node);
    let of_groups = state
        .groups
        .values()
        .map(|group| group.configs.applier_node());
    of_operations
        .chain(of_groups)
        .any(|applier| applier == Some(node))
}

/// Plans the commands for ephemeral nodes whose agents have stopped reporting. Such a node is first
/// excused from operations, and forgotten after its `forget_after_ms`. A new leader counts the
/// silence from its own election.
pub(super) fn plan_expiry(state: &ClusterState, fleet: &Fleet, now: Timestamp) -> Vec<Command> {
    state
        .nodes
        .iter()
        .filter_map(|(node, record)| plan_node_expiry(fleet, now, node, record))
        .collect()
}

fn plan_node_expiry(
    fleet: &Fleet,
    now: Timestamp,
    node: &NodeId,
    record: &Node,
) -> Option<Command> {
    let ephemeral = record.ephemeral.as_ref()?;
    // `liveness` goes by the last report, which may come from a former node of the same name. So
    // the silence must also be long enough when counted from this node's arrival.
    let silent_ms = now.since(fleet.last_seen(node).max(record.joined_at));
    let is_lost = fleet.liveness(node, now) == Liveness::Lost && silent_ms >= super::fleet::LOST_MS;
    if !is_lost {
        return None;
    }

    // Identifies the run of the agent that has gone silent.
    let start = AgentStart {
        nonce: record.nonce.clone(),
        boot: record.boot,
    };
    let is_excused = ephemeral.silent_since.is_some();
    let change = if silent_ms >= ephemeral.forget_after_ms {
        EphemeralChange::Forget {
            start,
            cause: Departure::Silent,
        }
    } else if is_excused {
        return None;
    } else {
        // If the node has probably ended, an operation that skips it still counts as complete.
        let is_absent = fleet.is_absent(node);
        EphemeralChange::Excuse { start, is_absent }
    };
    Some(Command::ChangeEphemeral {
        node: node.clone(),
        change,
    })
}

/// Returns the failure of an operation that has lost too many ephemeral nodes to go on.
pub(super) fn find_failure(round: &PlanningRound<'_>) -> Option<Failure> {
    // If many nodes have vanished, the release may be what kills them.
    let operation = round.operation;
    let vanished = operation.vanished();
    let max_failures = operation.policy.max_failures;
    if vanished.len() > max_failures.saturating_add(VANISHED_BY_CHANCE) {
        let plugin = &operation.plugin;
        let version = &operation.version;
        let message = format!(
            "{} vanished after they were told to load {plugin} {version}",
            join_names(&vanished)
        );
        return Some(Failure::new(Code::KONG_DOWN, message));
    }
    find_no_nodes_failure(round.state, operation)
}

/// Fails an operation that has no node left to verify its release, unless a new one may arrive.
fn find_no_nodes_failure(state: &ClusterState, operation: &Operation) -> Option<Failure> {
    if !churn::has_run_out_of_nodes(state, operation) {
        return None;
    }
    // No node can verify the release, so a target that is still there has failed or was excused.
    // No scheduler replaces a running pod, so waiting for a new node could last for ever.
    let has_remaining_target = state
        .staying_nodes_of(&operation.group)
        .any(|(node, _)| operation.target.includes(node));
    if has_remaining_target {
        return Some(Failure::new(
            Code::NO_NODES,
            "the nodes that have not gone have failed or were excused",
        ));
    }

    // An operation on all nodes can wait for a new one, unlike one that names its nodes.
    let Target::Nodes(targets) = &operation.target else {
        return None;
    };
    let have_gone = !targets.iter().any(|node| state.nodes.contains_key(node));
    have_gone.then(|| Failure::new(Code::NO_NODES, "all nodes of the operation have gone"))
}

/// Returns the wait for a new node, if no node is left that could prove the release.
pub(super) fn check_nodes_remain(round: &PlanningRound<'_>) -> Option<WaitingOn> {
    let operation = round.operation;
    if !churn::has_run_out_of_nodes(round.state, operation) {
        return None;
    }
    let message = format!(
        "the operation has no nodes left and waits for a new node to start; to give up: {}",
        round.state.label(operation).suggest_abort()
    );
    let since = operation.last_progress_at();
    Some(WaitingOn::new(None, Code::NO_NODES, message, since))
}
