//! What people request in the [`World`]: installs, removals, undos, pins, and changes of nodes.
//!
//! A request only starts an operation. No round passes until the test runs some.
//!
//! The real admission turns a request into its operation. A removal's *detach* step deletes
//! the plugin's configurations in Kong, its *entities*; an undo's *attach* step re-creates them. A
//! `String` error is the code with which the state machine rejects a command.

use std::collections::BTreeMap;

use kctl_admission::Decision;
use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::rehearsal::RehearsalReport;
use kctl_protocol::time::Timestamp;
use kctl_rollout::runbook;
use kctl_state::state::maintenance::{GroupChange, NodeChange};
use kctl_state::state::model::Release;
use kctl_state::state::operation::{
    Operation, OperationKind, OperationStep, Phase, StepKind, TrafficCheck,
};
use kctl_state::state::target::Target;
use kctl_state::state::{ClusterState, Command, apply, ensure_no_conflict};
use kctl_views::ViewSources;

use super::{AdminApi, World, group, log_stamp, node, plugin};
use crate::admission::{Request, digest_of, empty_release, expect_operation, sources};

/// The wave number of a step that belongs to no wave.
const NO_WAVE: u32 = 0;

impl World {
    /// Starts an install or upgrade on all nodes.
    pub fn install(&mut self, version: &str) {
        let digest = digest_of(version);
        let release = Release {
            provisional: self.policy.rehearsal_only,
            ..empty_release(plugin(), version, digest, self.now)
        };
        assert!(self.propose(Command::RegisterRelease { release }));
        let request = v1::InstallRequest {
            method: self.method.name().into(),
            place: self.method.directory().into(),
            make: self.method.uses_make(),
            ..self.request().install(version)
        };
        self.start_operation(kctl_admission::install(self.sources(), &request));
    }

    /// Has upgrades rehearsed from now on, with this result on any node.
    pub fn rehearse_with(&mut self, report: &RehearsalReport) {
        self.rehearses = true;
        for agent in self.agents.values_mut() {
            agent.finds = report.clone();
        }
    }

    /// Starts a removal from all nodes.
    pub fn remove(&mut self) {
        self.remove_with_outdated_steps(&[]);
    }

    /// Starts a removal with steps that were expanded before these nodes gained or lost their Admin
    /// API.
    pub fn remove_with_outdated_steps(&mut self, changes: &[(NodeId, AdminApi)]) {
        let decision = kctl_admission::remove(self.sources(), &self.request().remove());
        for (node, admin_api) in changes {
            self.report_admin_api(node, *admin_api);
        }
        self.start_operation(decision);
    }

    /// Returns a removal to its detach step, with steps that were expanded before another node
    /// joined.
    pub fn restart_removal_while_a_node_joins(&mut self) {
        let operation = self.current.clone();
        let from = self.operation().cursor;
        let steps = runbook::detach_again(&self.state, self.operation());
        self.join();
        let phase = Phase::Progressing;
        assert!(self.propose(Command::Reroute {
            operation,
            from,
            phase,
            error: None,
            steps
        }));

        // `apply` must have added the new node to the steps.
        let newest = node(self.nodes_joined - 1);
        for kind in [StepKind::Disable, StepKind::Purge] {
            let mut steps = self
                .operation()
                .open_steps()
                .filter(|step| step.kind == kind);
            assert!(
                steps.any(|step| step.nodes.contains_key(&newest)),
                "{newest} has no {kind:?}"
            );
        }
    }

    /// Undoes the plugin's last change. After a removal, this also re-creates the deleted entities.
    pub fn undo(&mut self) {
        let request = self.request().undo();
        self.start_operation(kctl_admission::undo(self.sources(), &request));
    }

    /// The code that rejects an undo with other entities than the removal deleted.
    pub fn try_undo_with_wrong_entities(&mut self) -> String {
        let mut operation = self.operation().clone();
        operation.id = OperationId::new("other");
        operation.request_id = "other".into();
        operation.kind = OperationKind::Install;
        operation.steps = vec![attach_step()];
        operation.entities = BTreeMap::from([("mine".to_owned(), String::new())]);
        self.try_propose(Command::StartOperation {
            operation: Box::new(operation),
        })
        .unwrap_err()
    }

    pub fn pin(&mut self, version: Option<&str>) -> Result<(), String> {
        let version = version.map(str::to_owned);
        self.try_propose(Command::Pin {
            group: group(),
            plugin: plugin(),
            version,
        })
    }

    pub fn change_node(&mut self, node: &NodeId, change: NodeChange) -> Result<(), String> {
        self.try_propose(Command::ChangeNode {
            node: node.clone(),
            change,
            reason: "because".into(),
        })
    }

    pub fn change_group(&mut self, change: GroupChange) -> Result<(), String> {
        self.try_propose(Command::ChangeGroup {
            group: group(),
            change,
            reason: "because".into(),
        })
    }

    /// The code that would reject an install of `version`, if any. Changes nothing.
    pub fn install_rejection(&self, version: &str) -> Option<String> {
        self.dry_run_upgrade(v1::InstallRequest {
            allow_downgrade: false,
            ..self.request().install(version)
        })
    }

    /// Like [`Self::install_rejection`], with `--allow-downgrade`.
    pub fn downgrade_rejection(&self, version: &str) -> Option<String> {
        self.dry_run_upgrade(self.request().install(version))
    }

    /// Tries the request on admission, and a matching operation on `apply`. Both must agree, because
    /// the state can change between them.
    fn dry_run_upgrade(&self, request: v1::InstallRequest) -> Option<String> {
        let version = &request.version;
        let digest = digest_of(version);
        let operation = Operation {
            allow_downgrade: request.allow_downgrade,
            id: OperationId::new(format!("try {version}")),
            request_id: format!("try {version}"),
            kind: OperationKind::Upgrade,
            previous: self.installed_release(),
            release: digest,
            steps: vec![OperationStep::new(StepKind::Stage, NO_WAVE, self.nodes())],
            ..self.operation().clone()
        };

        let mut state = self.state.clone();
        let mut release = state.releases.values().next().unwrap().clone();
        release.version = version.to_owned();
        release.digest = digest;
        state.releases.insert(digest, release);

        let admitted = kctl_admission::install(sources(&state, &self.fleet, self.now), &request);
        let at = log_stamp(self.index + 1, self.now);
        let command = Command::StartOperation {
            operation: Box::new(operation),
        };
        let code = apply(&mut state, at, command).err().map(|fault| fault.code);
        assert_eq!(admitted.err().map(|fault| fault.code), code);
        code.map(|code| code.to_string())
    }

    /// A copy of the state in which the installed release brings this module.
    pub fn state_with_module(&self, module: &str, content: &str) -> ClusterState {
        let mut state = self.state.clone();
        let digest = self.installed_release().unwrap();
        state.releases.get_mut(&digest).unwrap().extras = vec![module_file(module, content)];
        state
    }

    fn installed_release(&self) -> Option<Digest> {
        self.state.plugin(&group(), &plugin())?.release
    }

    /// The next request, for all nodes.
    pub fn request(&self) -> Request<'static> {
        let mut policy = self.policy.clone();
        // Only an upgrade that is checked on traffic is rehearsed.
        if self.rehearses {
            policy.traffic = TrafficCheck::Enforce;
        }
        Request {
            serial: self.index,
            target: &Target::AllNodes,
            waves: &["1", "25%", "100%"],
            policy,
        }
    }

    pub fn sources(&self) -> ViewSources<'_> {
        sources(&self.state, &self.fleet, self.now)
    }

    /// Starts the admitted operation, and makes it the current one.
    #[track_caller]
    pub fn start_operation(&mut self, decision: Result<Decision, Fault>) {
        let operation = expect_operation(decision);
        self.current = operation.id.clone();
        let command = Command::StartOperation { operation };
        assert!(self.propose(command.clone()));
        self.assert_retry_changes_nothing(command);
    }

    /// Proposes `command` a second time. Only the state's clock may move.
    fn assert_retry_changes_nothing(&mut self, command: Command) {
        let before = self.state.clone();
        assert!(self.propose(command));
        assert_eq!(
            ClusterState {
                clock: before.clock,
                ..self.state.clone()
            },
            before
        );
    }
}

/// The code that rejects a release of the plugin `name` with this module, if it is rejected.
pub fn module_conflict(
    state: &ClusterState,
    name: &str,
    module: &str,
    content: &str,
) -> Option<String> {
    let name = PluginName::parse(name).unwrap();
    let digest = Digest::of(format!("{name} {module} {content}").as_bytes());
    let mut release = empty_release(name, "9.0.0", digest, Timestamp(0));
    release.extras = vec![module_file(module, content)];

    let mut state = state.clone();
    state.releases.insert(digest, release);
    ensure_no_conflict(&state, &group(), &digest, &[])
        .err()
        .map(|fault| fault.code.to_string())
}

fn attach_step() -> OperationStep {
    OperationStep::new(StepKind::Attach, NO_WAVE, [])
}

fn module_file(path: &str, content: &str) -> FileEntry {
    FileEntry {
        path: path.into(),
        sha256: Digest::of(content.as_bytes()),
        size: content.len() as u64,
    }
}
