//! Turns the requests of simulated users into commands, through the real admission. Each function
//! works on what one member knows, which may be out of date. It returns `None` if the request is
//! rejected or would change nothing.

use kctl_admission::{BlockingOperation, Decision, hybrid};
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::time::Timestamp;
use kctl_rollout::runbook;
use kctl_state::state::model::Release;
use kctl_state::state::operation::{Intervention, Operation, OperationKind, RequestKey};
use kctl_state::state::{ClusterState, Command};
use kctl_views::ViewSources;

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

pub fn build_release(plugin: &PluginName, version: u32, now: Timestamp) -> Release {
    Release {
        plugin: plugin.clone(),
        version: format!("{version}.0.0"),
        digest: digest(plugin, version),
        files: Vec::new(),
        registered_at: now,
        retained: false,
        provisional: false,
        signatures: Default::default(),
        origin: None,
        libraries: Vec::new(),
        extras: Vec::new(),
        nginx: Vec::new(),
    }
}

/// Registers a release and installs it on all nodes.
pub fn install(
    sources: ViewSources<'_>,
    plugin: &PluginName,
    version: u32,
    options: &RequestOptions,
) -> Option<Vec<Command>> {
    let release = build_release(plugin, version, sources.now);
    let request = v1::InstallRequest {
        request_id: options.id.to_string(),
        plugin: plugin.to_string(),
        digest: release.digest.to_string(),
        target: Some(all_nodes()),
        policy: Some(options.policy.clone()),
        allow_downgrade: true,
        ..Default::default()
    };

    // The upload and the install share one log entry, so admission gets the state between them.
    let mut state = sources.state.clone();
    state.releases.insert(release.digest, release.clone());
    let sources = ViewSources {
        state: &state,
        ..sources
    };
    let operation = new_operation(kctl_admission::install(sources, &request))?;
    Some(vec![
        Command::RegisterRelease { release },
        Command::StartOperation { operation },
    ])
}

/// Undoes the plugin's newest operation. If that still runs and harms clients, this aborts it.
pub fn undo(
    sources: ViewSources<'_>,
    plugin: &PluginName,
    options: &RequestOptions,
) -> Option<Vec<Command>> {
    let request = v1::UndoRequest {
        request_id: options.id.to_string(),
        plugin: plugin.to_string(),
        target: Some(all_nodes()),
        policy: Some(options.policy.clone()),
        ..Default::default()
    };
    let command = match kctl_admission::obstacle_to_undo(sources, &request).ok()? {
        None => Command::StartOperation {
            operation: new_operation(kctl_admission::undo(sources, &request))?,
        },
        Some(BlockingOperation::Harmful(id)) => abort_command(
            sources.state,
            &sources.state.operations[&id],
            request.request_id,
        ),
        Some(other) => panic!("no simulated user causes {other:?}"),
    };
    Some(vec![command])
}

/// Removes the plugin from all nodes.
pub fn remove(
    sources: ViewSources<'_>,
    plugin: &PluginName,
    options: &RequestOptions,
) -> Option<Vec<Command>> {
    let request = v1::RemoveRequest {
        request_id: options.id.to_string(),
        plugin: plugin.to_string(),
        target: Some(all_nodes()),
        policy: Some(options.policy.clone()),
        ..Default::default()
    };
    let operation = new_operation(kctl_admission::remove(sources, &request))?;
    hybrid::ensure_can_detach(&sources, &operation).ok()?;
    Some(vec![Command::StartOperation { operation }])
}

fn new_operation(decision: Result<Decision, Fault>) -> Option<Box<Operation>> {
    match decision.ok()? {
        Decision::Start(operation) => Some(operation),
        Decision::Known(_) | Decision::Satisfied => None,
    }
}

pub fn all_nodes() -> v1::Target {
    v1::Target {
        all_nodes: true,
        nodes: Vec::new(),
    }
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
    Some(abort_command(state, operation, format!("request-{serial}")))
}

fn abort_command(state: &ClusterState, operation: &Operation, request_id: String) -> Command {
    Command::Intervene {
        operation: operation.id.clone(),
        request: RequestKey {
            id: request_id,
            body: BODY_HASH.into(),
        },
        reason: String::new(),
        what: Intervention::Abort {
            from: operation.cursor,
            steps: runbook::abort(state, operation),
        },
    }
}

pub fn resume(operation: &OperationId, serial: u64) -> Command {
    Command::Intervene {
        operation: operation.clone(),
        request: RequestKey {
            id: format!("request-{serial}"),
            body: BODY_HASH.into(),
        },
        reason: String::new(),
        what: Intervention::Resume,
    }
}

/// The id and the rollout policy that a user gives an operation.
pub struct RequestOptions {
    pub id: OperationId,
    policy: v1::RolloutPolicy,
}

impl RequestOptions {
    /// The id is a UUID that sorts like the digits of `serial`, 10 before 9. So a later operation
    /// may be planned first, as with random ids.
    pub fn new(serial: u64, policy: v1::RolloutPolicy) -> Self {
        let digits = serial.to_string();
        let id = format!("{digits:0<8}-{:04}-4000-8000-000000000000", digits.len());
        Self {
            id: OperationId::new(id),
            policy,
        }
    }

    /// The options for one part of a batch. Its id ends with `number`.
    pub fn for_part(&self, number: usize) -> Self {
        let (prefix, _) = self.id.as_str().rsplit_once('-').unwrap();
        Self {
            id: OperationId::new(format!("{prefix}-1{number:011}")),
            policy: self.policy.clone(),
        }
    }
}
