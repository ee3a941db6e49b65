//! Turns the requests of simulated users into commands, as the API does. Each function works on the
//! state that one member knows, which may be out of date, and returns `None` for an impossible
//! request.

use std::collections::BTreeMap;

use kctl_core::rollout::runbook;
use kctl_core::state::history::last_removal_with_entities;
use kctl_core::state::model::Release;
use kctl_core::state::operation::{
    Intervention, Interventions, Operation, OperationKind, Phase, Policy, RequestKey, Step,
    StepKind,
};
use kctl_core::state::target::Target;
use kctl_core::state::{ClusterState, Command};
use kctl_shared::digest::Digest;
use kctl_shared::method::Method;
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::operation_id::OperationId;
use kctl_shared::time::Timestamp;

use super::control::group;

pub const PLUGINS: [&str; 2] = ["alpha", "beta"];
/// The major versions that random requests choose from.
pub const VERSIONS: std::ops::RangeInclusive<u32> = 1..=3;
/// Stands for the hash of a request's body, which tells a retry from a reused request id.
const BODY_HASH: &str = "b";

pub fn plugin(n: usize) -> PluginName {
    PluginName::parse(PLUGINS[n]).unwrap()
}

pub fn digest(plugin: &PluginName, version: u32) -> Digest {
    Digest::of(format!("{plugin} {version}").as_bytes())
}

/// Registers a release and installs it on all nodes. Returns `None` if they have it or another
/// operation runs.
pub fn install(
    state: &ClusterState,
    plugin: &PluginName,
    version: u32,
    options: &RequestOptions,
) -> Option<Vec<Command>> {
    let release = digest(plugin, version);
    let operation = install_operation(state, plugin, release, options)?;
    let register = Command::RegisterRelease {
        release: Release {
            plugin: plugin.clone(),
            version: format!("{version}.0.0"),
            digest: release,
            files: Vec::new(),
            registered_at: options.now,
            retained: false,
            provisional: false,
            signatures: Default::default(),
            origin: None,
            libraries: Vec::new(),
            extras: Vec::new(),
            nginx: Vec::new(),
        },
    };
    Some(vec![
        register,
        Command::StartOperation {
            operation: Box::new(operation),
        },
    ])
}

/// An operation that installs a registered release on all nodes.
fn install_operation(
    state: &ClusterState,
    plugin: &PluginName,
    release: Digest,
    options: &RequestOptions,
) -> Option<Operation> {
    let installed = state.plugin(&group(), plugin);
    let previous = installed.and_then(|record| record.release);
    if previous == Some(release) || installed.is_some_and(|record| record.operation.is_some()) {
        return None;
    }
    let nodes = staying_nodes(state);
    let steps = runbook::install(state, &nodes, &options.waves).ok()?;
    let kind = if previous.is_some() {
        OperationKind::Upgrade
    } else {
        OperationKind::Install
    };
    (!nodes.is_empty()).then(|| Operation {
        kind,
        release,
        previous,
        steps,
        ..base_operation(plugin, options)
    })
}

/// Undoes the plugin's newest operation. If that was a removal, its entities are restored too.
pub fn undo(
    state: &ClusterState,
    plugin: &PluginName,
    options: &RequestOptions,
) -> Option<Vec<Command>> {
    let record = state.groups.get(&group())?;
    let history = record.history.get(plugin)?;
    let newest = history.last()?;
    // Undoing a removal brings its release back. Any other undo returns to the entry before.
    let target_entry = if newest.is_removal() {
        newest
    } else {
        let previous = history.iter().rev().nth(1)?;
        if previous.is_removal() {
            // There is no release to return to.
            return None;
        }
        previous
    };
    if !state.releases.contains_key(&target_entry.release) {
        return None;
    }

    let mut operation = install_operation(state, plugin, target_entry.release, options)?;
    operation.undo_to = Some(target_entry.number);
    if let Some(removal) = last_removal_with_entities(record, plugin) {
        operation.entities.clone_from(&removal.entities);
        operation.saved.clone_from(&removal.saved);
        // This step re-creates the entities. It has neither a wave nor nodes of its own.
        operation.steps.push(Step::new(StepKind::Attach, 0, []));
    }
    Some(vec![Command::StartOperation {
        operation: Box::new(operation),
    }])
}

/// Removes the plugin from all nodes. That needs a node with an Admin API.
pub fn remove(
    state: &ClusterState,
    plugin: &PluginName,
    options: &RequestOptions,
) -> Option<Vec<Command>> {
    let installed = state
        .plugin(&group(), plugin)
        .filter(|record| record.operation.is_none())?;
    let release = installed.release?;
    if !state
        .staying_nodes_of(&group())
        .any(|(_, node)| node.facts.has_admin_api)
    {
        return None;
    }
    let nodes = staying_nodes(state);
    let steps = runbook::remove(state, &nodes, &options.waves).ok()?;
    let operation = Operation {
        kind: OperationKind::Remove,
        release,
        steps,
        ..base_operation(plugin, options)
    };
    Some(vec![Command::StartOperation {
        operation: Box::new(operation),
    }])
}

/// Combines requests for several plugins into one batch.
pub fn into_batch(requests: impl IntoIterator<Item = Vec<Command>>, id: &str) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut operations = Vec::new();
    for command in requests.into_iter().flatten() {
        match command {
            Command::StartOperation { operation } => {
                operations.push(Operation {
                    batch: Some(id.to_owned()),
                    ..*operation
                });
            }
            other => commands.push(other),
        }
    }
    commands.push(Command::StartBatch { operations });
    commands
}

/// Aborts a running removal, or an operation of a batch, however far it is.
pub fn abort(state: &ClusterState, serial: u64) -> Option<Command> {
    let operation = state
        .live_operations()
        .find(|operation| operation.kind == OperationKind::Remove || operation.batch.is_some())?;
    let from = operation.cursor;
    let steps = runbook::abort(state, operation);
    Some(Command::Intervene {
        operation: operation.id.clone(),
        request: RequestKey {
            id: format!("request-{serial}"),
            body: BODY_HASH.into(),
        },
        reason: String::new(),
        what: Intervention::Abort { from, steps },
    })
}

/// The nodes that operations include: all but leaving ones, and silent ephemeral ones.
fn staying_nodes(state: &ClusterState) -> Vec<NodeId> {
    state
        .staying_nodes_of(&group())
        .map(|(id, _)| id.clone())
        .collect()
}

/// The id and the rollout policy that a user gives an operation.
#[derive(Clone)]
pub struct RequestOptions {
    pub id: OperationId,
    pub now: Timestamp,
    pub waves: Vec<String>,
    pub max_parallel: usize,
    pub node_deadline_ms: u64,
}

/// An operation with defaults, in which the caller fills in kind, release and steps.
fn base_operation(plugin: &PluginName, options: &RequestOptions) -> Operation {
    Operation {
        id: options.id.clone(),
        kind: OperationKind::Install,
        plugin: plugin.clone(),
        group: group(),
        target: Target::AllNodes,
        release: digest(plugin, 0),
        version: String::new(),
        previous_version: String::new(),
        previous: None,
        policy: Policy {
            waves: options.waves.clone(),
            max_parallel: options.max_parallel,
            max_failures: 0,
            node_deadline_ms: options.node_deadline_ms,
            ..Policy::default()
        },
        request_id: options.id.to_string(),
        request_body: BODY_HASH.into(),
        reason: String::new(),
        created_at: options.now,
        finished_at: None,
        phase: Phase::Pending,
        error: None,
        steps: Vec::new(),
        cursor: 0,
        applier: None,
        entities: BTreeMap::new(),
        rerecorded: 0,
        method: Method::Store,
        previous_method: Method::Store,
        adopt: false,
        set_nginx: false,
        previous_set_nginx: false,
        interventions: Interventions::default(),
        saved: Vec::new(),
        refused: BTreeMap::new(),
        undo_to: None,
        batch: None,
        allow_downgrade: true,
        force_config: false,
        churn: None,
        rehearsal: None,
    }
}
