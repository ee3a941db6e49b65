//! Decides what a request for a change leads to: an operation to start, an earlier one to show, or
//! an error.
//!
//! Pure: the leader's state, the reports of the agents and the time come in as [`ViewSources`].
//! The API then proposes the operation to the Raft log. The state machine checks it again when it
//! applies the entry, because the state can change in between.
//!
//! The entry points are [`install()`], [`remove()`], [`undo()`] and [`pin()`]. [`change`]
//! plans several of these as steps.
//!
//! May use: `kctl-protocol`, `kctl-kong-config`, `kctl-package`, `kctl-state`, `kctl-rollout`,
//! `kctl-views`.
#![deny(clippy::disallowed_methods)]

pub mod access_table;
pub mod adopt;
pub mod assumptions;
pub mod batch;
pub mod change;
pub mod change_rehearsal;
pub mod configs;
pub mod declared;
mod executables;
pub mod follow_up;
pub mod formats;
pub mod group;
pub mod hybrid;
mod install;
pub mod intervention;
pub mod max_watch;
pub mod migrations;
pub mod node;
mod order;
mod ownership;
mod pin;
mod policy;
pub mod prune;
mod purpose;
mod rehearsal;
pub mod release;
pub mod removal_preview;
mod remove;
pub mod request;
pub mod restore;
pub mod revision;
pub mod token;
mod undo;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_state::state::installed::InstalledRelease;
use kctl_state::state::model::ClusterState;
use kctl_state::state::operation::{Operation, OperationKind, OperationStep, Phase};
use kctl_state::state::target::Target;
use kctl_views::ViewSources;

pub use install::install;
pub use pin::pin;
pub use policy::choose_check;
pub use rehearsal::gather_dry_runs;
pub use remove::remove;
pub use undo::{BlockingOperation, obstacle_to_undo, undo};

/// The answer to a request.
#[derive(Debug)]
pub enum Decision {
    Start(Box<Operation>),
    /// An earlier request with the same id started this operation.
    Known(OperationId),
    /// The cluster is already in the requested state, so no operation is needed.
    Satisfied,
}

impl Decision {
    pub fn new_operation(&self) -> Option<&Operation> {
        match self {
            Self::Start(operation) => Some(operation),
            Self::Known(_) | Self::Satisfied => None,
        }
    }
}

/// The validated fields of a request, from which [`OperationRequest::into_operation`] makes an
/// operation.
struct OperationRequest {
    kind: OperationKind,
    id: OperationId,
    /// Tells a retry from another request with the same id.
    body_hash: String,
    plugin: PluginName,
    group: GroupName,
    target: Target,
    policy: v1::RolloutPolicy,
    reason: String,
}

/// Reads the fields that all requests for a change have in common. A macro, because protobuf
/// messages share no type.
macro_rules! operation_request {
    ($kind:expr, $request:ident) => {
        $crate::OperationRequest {
            kind: $kind,
            id: kctl_protocol::operation_id::OperationId::new($crate::request::parse_request_id(
                &$request.request_id,
            )?),
            body_hash: $crate::request::body_hash($request),
            plugin: $crate::request::parse_plugin(&$request.plugin)?,
            group: $crate::request::parse_group(&$request.group)?,
            target: $crate::request::parse_target($request.target.clone())?,
            policy: $crate::policy::validate($request.policy.clone().unwrap_or_default())?,
            reason: $crate::request::parse_reason(&$request.reason)?,
        }
    };
}

use operation_request;

impl OperationRequest {
    /// Builds the operation that installs or removes the release `subject`, whose version is
    /// `version`. `previous` is the release that it replaces. `plan_steps` gets the target nodes
    /// and the sizes of the waves.
    fn into_operation(
        self,
        sources: ViewSources<'_>,
        version: String,
        subject: InstalledRelease<'_>,
        previous: Option<InstalledRelease<'_>>,
        plan_steps: impl FnOnce(&[NodeId], &[String]) -> Result<Vec<OperationStep>, Fault>,
    ) -> Result<Box<Operation>, Fault> {
        let nodes = request::resolve_target(sources.state, &self.group, &self.target)?;
        let policy = policy::resolve(self.kind, self.policy, nodes.len())?;
        let steps = plan_steps(&nodes, &policy.waves)?;

        let previous_version = previous
            .and_then(|previous| sources.state.releases.get(&previous.release))
            .map(|release| release.version.clone())
            .unwrap_or_default();
        Ok(Box::new(Operation {
            id: self.id.clone(),
            kind: self.kind,
            plugin: self.plugin,
            group: self.group,
            target: self.target,
            release: subject.release,
            version,
            previous_version,
            previous: previous.map(|previous| previous.release),
            policy,
            request_id: self.id.into(),
            request_body: self.body_hash,
            reason: self.reason,
            created_at: sources.now,
            finished_at: None,
            phase: Phase::Pending,
            error: None,
            steps,
            cursor: 0,
            applier: None,
            entities: Default::default(),
            rerecorded: 0,
            method: subject.method.clone(),
            previous_method: previous
                .map(|previous| previous.method.clone())
                .unwrap_or_default(),
            // Callers set the options that only their kind of operation has, such as this one.
            adopt: false,
            set_nginx: subject.set_nginx,
            previous_set_nginx: previous.is_some_and(|previous| previous.set_nginx),
            interventions: Default::default(),
            saved: Vec::new(),
            refused: Default::default(),
            undo_to: None,
            batch: None,
            allow_downgrade: false,
            force_config: false,
            migrations: None,
            churn: None,
            rehearsal: None,
        }))
    }

    /// Enforces that a plugin has at most one running operation in a group.
    fn ensure_not_busy(&self, state: &ClusterState) -> Result<(), Fault> {
        match state.operation_on(&self.group, &self.plugin) {
            None => Ok(()),
            Some(running) => {
                let message = format!(
                    "{} ({}) is changing {} in group {}",
                    state.label(running),
                    running.kind.as_str(),
                    self.plugin,
                    self.group
                );
                Err(Fault::new(Code::PLUGIN_BUSY, message)
                    .hint(suggest_wait_or_abort(state, running)))
            }
        }
    }
}

fn suggest_wait_or_abort(state: &ClusterState, running: &Operation) -> String {
    let label = state.label(running);
    let status = label.suggest("status");
    let abort = format!("to take it back: {}", label.suggest_abort());
    match running.phase {
        Phase::RollingBack => format!("{status} -w"),
        // It waits for a person, so watching it would not end it.
        Phase::Paused => format!("it is paused; to see how to continue it: {status}; {abort}"),
        _ => format!("{status} -w; {abort}"),
    }
}

/// The decision of an earlier request with the same id and body. Fails if only the id is the same.
fn recognize_retry(
    state: &ClusterState,
    id: &str,
    body_hash: &str,
) -> Result<Option<Decision>, Fault> {
    let Some(record) = state.requests.get(id) else {
        return Ok(None);
    };
    if record.body == body_hash {
        return Ok(Some(Decision::Known(record.operation.clone())));
    }
    Err(Fault::new(
        Code::REQUEST_ID_REUSED,
        format!("request id {id} belongs to another request"),
    )
    .hint("use a new --request-id for a new request"))
}
