//! Decides what a request for a change leads to: an operation to start, an earlier one to show, or an error.
//!
//! Pure: the leader's state, the reports of the agents and the time come in as [`ViewSources`]. [`crate::api`] proposes what is
//! decided here. `apply` checks the operation again, because the state can change in between.
#![deny(clippy::disallowed_methods)]

pub(crate) mod configs;
mod executables;
pub(crate) mod hybrid;
mod install;
mod order;
mod ownership;
mod pin;
mod policy;
mod purpose;
mod remove;
pub(crate) mod request;
mod undo;

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::level::Level;
use kctl_shared::name::{GroupName, NodeId, PluginName};
use kctl_shared::operation_id::OperationId;
use kctl_shared::proto::v1;

use crate::state::installed::InstalledRelease;
use crate::state::model::{ClusterState, Target};
use crate::state::operation::{Operation, OperationKind, Phase, Policy, Step, TrafficCheck};
use crate::views::ViewSources;

pub(crate) use install::install;
pub(crate) use pin::pin;
pub(crate) use remove::remove;
pub(crate) use undo::{Obstacle, obstacle_to_undo, undo};

/// The answer to a request.
pub(crate) enum Decision {
    Start(Box<Operation>),
    /// An earlier request with the same id started this operation.
    Known(OperationId),
    /// The cluster already is as requested.
    Satisfied,
}

/// The checked fields of a request, from which [`OperationRequest::operation`] makes an operation.
struct OperationRequest {
    kind: OperationKind,
    id: OperationId,
    body: String,
    plugin: PluginName,
    group: GroupName,
    target: Target,
    policy: Option<v1::RolloutPolicy>,
    reason: String,
}

/// Reads the fields that all requests for a change have in common. A macro, because protobuf messages share no type.
macro_rules! operation_request {
    ($kind:expr, $request:ident) => {
        $crate::admission::OperationRequest {
            kind: $kind,
            id: kctl_shared::operation_id::OperationId::new(
                $crate::admission::request::request_id(&$request.request_id)?,
            ),
            body: $crate::admission::request::body_hash($request),
            plugin: $crate::admission::request::plugin(&$request.plugin)?,
            group: $crate::admission::request::group(&$request.group)?,
            target: $crate::admission::request::target($request.target.clone())?,
            policy: $crate::admission::policy::checked($request.policy.clone())?,
            reason: $crate::admission::request::reason(&$request.reason)?,
        }
    };
}

use operation_request;

impl OperationRequest {
    fn operation(
        self,
        s: ViewSources<'_>,
        version: String,
        subject: InstalledRelease<'_>,
        before: Option<InstalledRelease<'_>>,
        plan: impl FnOnce(&[NodeId], &[String]) -> Result<Vec<Step>, Fault>,
    ) -> Result<Box<Operation>, Fault> {
        let nodes = request::resolve(s.state, &self.group, &self.target)?;
        let policy = policy::policy(self.kind, self.policy, nodes.len())?;
        // Older members would drop the check from the operation. Its result then says that there was none.
        let needed = if self.kind == OperationKind::Remove {
            Level::FOUR
        } else {
            Level::THREE
        };
        let traffic = if s.state.feature_level < needed {
            TrafficCheck::Off
        } else {
            policy.traffic
        };
        let policy = Policy { traffic, ..policy };
        let steps = plan(&nodes, &policy.waves)?;

        let version_of =
            |i: InstalledRelease<'_>| s.state.releases.get(&i.release).map(|r| r.version.clone());
        Ok(Box::new(Operation {
            id: self.id.clone(),
            kind: self.kind,
            plugin: self.plugin,
            group: self.group,
            target: self.target,
            release: subject.release,
            version,
            previous_version: before.and_then(version_of).unwrap_or_default(),
            previous: before.map(|b| b.release),
            policy,
            request_id: self.id.into(),
            request_body: self.body,
            reason: self.reason,
            created_at: s.now,
            finished_at: None,
            phase: Phase::Pending,
            error: None,
            steps,
            cursor: 0,
            applier: None,
            entities: Default::default(),
            rerecorded: 0,
            method: subject.method.clone(),
            previous_method: before.map(|b| b.method.clone()).unwrap_or_default(),
            adopt: false,
            set_nginx: subject.set_nginx,
            previous_set_nginx: before.is_some_and(|b| b.set_nginx),
            interventions: Default::default(),
            saved: Vec::new(),
            refused: Default::default(),
            undo_to: None,
            batch: None,
            allow_downgrade: false,
            force_config: false,
            churn: None,
        }))
    }

    fn busy(&self, state: &ClusterState) -> Result<(), Fault> {
        match state.operation_on(&self.group, &self.plugin) {
            None => Ok(()),
            Some(live) => {
                let message = format!(
                    "operation {} ({}) is changing {} in group {}",
                    live.id,
                    live.kind.as_str(),
                    self.plugin,
                    self.group
                );
                let mut hint = format!("kctl operation status {} -w", live.id);
                if live.phase != Phase::RollingBack {
                    hint += &format!("; to take it back: kctl operation abort {}", live.id);
                }
                Err(Fault::new(Code::PLUGIN_BUSY, message).hint(hint))
            }
        }
    }
}

/// The decision of the first request with this id, if this one is a retry. Fails if the two requests differ.
fn known(state: &ClusterState, id: &str, body: &str) -> Result<Option<Decision>, Fault> {
    let Some(record) = state.requests.get(id) else {
        return Ok(None);
    };
    if record.body == body {
        return Ok(Some(Decision::Known(record.operation.clone())));
    }
    Err(Fault::new(
        Code::REQUEST_ID_REUSED,
        format!("request id {id} belongs to another request"),
    )
    .hint("use a new --request-id for a new request"))
}
