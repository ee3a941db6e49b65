//! Builds the API's requests for the fixtures, so that the real admission makes their operations.
//! Contains no tests.

use kctl_admission::Decision;
use kctl_protocol::digest::Digest;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::proto::v1;
use kctl_protocol::time::Timestamp;
use kctl_rollout::fleet::Fleet;
use kctl_rollout::waiting::WaitingReport;
use kctl_state::state::ClusterState;
use kctl_state::state::model::Release;
use kctl_state::state::operation::{Operation, Policy, TrafficCheck};
use kctl_state::state::target::Target;
use kctl_views::ViewSources;

pub const PLUGIN: &str = "golden";
const MAX_PARALLEL: &str = "2";
const NODE_DEADLINE_MS: u64 = 600_000;

/// What all requests for a change have in common.
pub struct Request<'a> {
    /// Makes the request's id unique.
    pub serial: u64,
    pub target: &'a Target,
    pub waves: &'a [&'a str],
    /// The policy that the test wants. Only the fields that have a flag in kctl count, and the
    /// limits on parallel nodes and a node's time are fixed.
    pub policy: Policy,
}

impl Request<'_> {
    /// With `policy.rehearsal_only`, this is `--dry-run --rehearse`.
    pub fn install(&self, version: &str) -> v1::InstallRequest {
        v1::InstallRequest {
            request_id: self.id(),
            plugin: PLUGIN.into(),
            digest: digest_of(version).to_string(),
            version: version.into(),
            target: Some(self.target()),
            policy: Some(self.rollout_policy()),
            allow_downgrade: true,
            dry_run: self.policy.rehearsal_only,
            rehearse: self.policy.rehearsal_only,
            ..Default::default()
        }
    }

    pub fn remove(&self) -> v1::RemoveRequest {
        let policy = v1::RolloutPolicy {
            // A removal always pauses when a node fails.
            on_failure: String::new(),
            ..self.rollout_policy()
        };
        let step = self.policy.stop_after.map(|step| step.to_string());
        v1::RemoveRequest {
            request_id: self.id(),
            plugin: PLUGIN.into(),
            target: Some(self.target()),
            policy: Some(policy),
            step: step.unwrap_or_default(),
            ..Default::default()
        }
    }

    pub fn undo(&self) -> v1::UndoRequest {
        v1::UndoRequest {
            request_id: self.id(),
            plugin: PLUGIN.into(),
            target: Some(self.target()),
            policy: Some(self.rollout_policy()),
            ..Default::default()
        }
    }

    fn id(&self) -> String {
        format!("0195e3a8-0000-7000-8000-{:012}", self.serial)
    }

    fn target(&self) -> v1::Target {
        let mut target = v1::Target::default();
        match self.target {
            Target::AllNodes => target.all_nodes = true,
            Target::Nodes(nodes) => target.nodes = to_strings(nodes),
        }
        target
    }

    fn rollout_policy(&self) -> v1::RolloutPolicy {
        let policy = &self.policy;
        v1::RolloutPolicy {
            waves: to_strings(self.waves),
            max_parallel: MAX_PARALLEL.into(),
            node_deadline_ms: NODE_DEADLINE_MS,
            max_failures: policy.max_failures as u32,
            bake_ms: policy.bake_ms,
            progress_deadline_ms: policy.progress_deadline_ms,
            pause_after: to_strings(&policy.pause_after),
            on_failure: policy.on_failure.to_string(),
            no_traffic_check: policy.traffic == TrafficCheck::Off,
            max_watch_ms: policy.max_watch_ms,
            accept: to_strings(&policy.accept),
            ..Default::default()
        }
    }
}

fn to_strings(values: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

/// What the leader knows, without the reasons why operations wait.
pub fn sources<'a>(state: &'a ClusterState, fleet: &'a Fleet, now: Timestamp) -> ViewSources<'a> {
    static NO_WAITS: WaitingReport = WaitingReport::new();
    ViewSources {
        state,
        fleet,
        report: &NO_WAITS,
        now,
    }
}

#[track_caller]
pub fn expect_operation(decision: Result<Decision, Fault>) -> Box<Operation> {
    match decision {
        Ok(Decision::Start(operation)) => operation,
        other => panic!("the request starts no operation: {other:?}"),
    }
}

pub fn digest_of(version: &str) -> Digest {
    Digest::of(version.as_bytes())
}

pub fn empty_release(
    plugin: PluginName,
    version: &str,
    digest: Digest,
    registered_at: Timestamp,
) -> Release {
    Release {
        plugin,
        version: version.into(),
        digest,
        files: Vec::new(),
        registered_at,
        retained: false,
        provisional: false,
        signatures: Default::default(),
        origin: None,
        libraries: Vec::new(),
        extras: Vec::new(),
        nginx: Vec::new(),
    }
}
