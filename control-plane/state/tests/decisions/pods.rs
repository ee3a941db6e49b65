//! The fixture for ephemeral nodes: a group of *pods* that the test starts, restarts, silences and
//! ends by name. Unlike those of [`World`], their agents reach their specs at once. Contains no
//! tests.
//!
//! An *ephemeral* node joins (*arrives*) and leaves without a person's approval; a *machine* is a
//! permanent node. A *spec* is the state that the leader wants a node to have. An [`AgentStart`]
//! identifies one run of an agent: its installation (`nonce`) and the number of the start (`boot`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kctl_admission::Decision;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::format::Format;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::nonce;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::{
    EntityReport, FoundPlugin, KongFacts, KongState, NodeStatus, PluginSpec, PluginStatus, Stage,
};
use kctl_protocol::time::Timestamp;
use kctl_rollout::ephemeral::{Arrival, Newcomer, decide_arrival};
use kctl_rollout::fleet::{AgentReport, Fleet, find_reject_reason};
use kctl_rollout::lease::LEASE_MS;
use kctl_rollout::plan;
use kctl_rollout::waiting::WaitingOn;
use kctl_state::desired::node_spec;
use kctl_state::state::churn::Departure;
use kctl_state::state::ephemeral::{AgentStart, EphemeralAgent, EphemeralChange};
use kctl_state::state::model::NodeFacts;
use kctl_state::state::operation::{Intervention, Operation, Policy, RequestKey, TrafficCheck};
use kctl_state::state::target::Target;
use kctl_state::state::{
    CONTROL_PLANE, ClusterState, Command, apply_by, invariants, plan_registration,
};
use kctl_views::ViewSources;

use crate::admission::{PLUGIN, Request, digest_of, empty_release, expect_operation, sources};
use crate::world::{group, log_stamp};

pub const PERSON: &str = "alice";
pub const FORGET_AFTER_MS: u64 = 60_000;
const VERSION: &str = "1.0.0";
const ROUND_MS: u64 = 500;

/// Whether another agent is connected under the name that a pod asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Stream {
    Open,
    Closed,
}

pub struct Pods {
    pub state: ClusterState,
    pub fleet: Fleet,
    pub now: Timestamp,
    /// The agents that report.
    pub running: BTreeMap<NodeId, AgentStart>,
    pub waiting: Vec<WaitingOn>,
    /// How many changes people have made.
    pub changes: usize,
    /// Policy and target of the next operation.
    pub policy: Policy,
    pub target: Target,
    /// The newest operation.
    current: OperationId,
    /// The log index of the latest command.
    index: u64,
}

pub fn node(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

fn pod_kong() -> KongFacts {
    KongFacts {
        state: KongState::Running,
        ready: true,
        has_admin_api: true,
        datastore: "d".into(),
        ..KongFacts::default()
    }
}

fn machine_kong() -> KongFacts {
    KongFacts {
        has_admin_api: false,
        ..pod_kong()
    }
}

/// The status of an agent that has done everything that `spec` asks for.
pub fn fulfil(spec: PluginSpec) -> PluginStatus {
    let stage = match (&spec.enabled, spec.staged.is_empty()) {
        (Some(_), _) => Stage::Enabled,
        (None, false) => Stage::Installed,
        (None, true) => Stage::Absent,
    };
    PluginStatus {
        grant: spec.grant,
        stage,
        loaded: spec.enabled,
        staged: spec.staged,
        preflighted: spec.preflight,
        ..PluginStatus::default()
    }
}

impl Pods {
    pub fn new(names: &[&str]) -> Self {
        let mut pods = Self {
            state: ClusterState::default(),
            fleet: Fleet::default(),
            now: Timestamp(1_000_000),
            running: BTreeMap::new(),
            waiting: Vec::new(),
            changes: 0,
            policy: Policy::default(),
            target: Target::AllNodes,
            index: 0,
            current: OperationId::default(),
        };
        pods.apply_as_person(Command::RegisterRelease {
            release: empty_release(pods.plugin(), VERSION, digest_of(VERSION), pods.now),
        });
        names.iter().for_each(|name| pods.start(name));
        pods
    }

    fn apply_by(&mut self, who: &str, command: Command) -> Result<(), Code> {
        self.index += 1;
        let at = log_stamp(self.index, self.now);
        apply_by(&mut self.state, at, who, command).map_err(|rejection| rejection.code)?;
        assert_eq!(invariants::check(&self.state), []);
        Ok(())
    }

    pub fn apply(&mut self, command: Command) -> Result<(), Code> {
        self.apply_by(CONTROL_PLANE, command)
    }

    /// Applies the change of a person.
    #[track_caller]
    pub fn apply_as_person(&mut self, command: Command) {
        self.apply_by(PERSON, command).unwrap();
        self.changes += 1;
    }

    /// Registers a permanent node without an Admin API.
    pub fn add_machine(&mut self, name: &str) {
        let nonce = name.to_owned();
        let facts = NodeFacts::from_report(None, &machine_kong());
        self.running.insert(
            node(name),
            AgentStart {
                nonce: nonce.clone(),
                boot: 1,
            },
        );
        self.apply(Command::RegisterNode {
            node: node(name),
            group: group(),
            nonce,
            boot: 1,
            facts,
        })
        .unwrap();
    }

    /// The agent of a new pod without plugins.
    pub fn new_agent(&self) -> EphemeralAgent {
        let start = AgentStart {
            nonce: nonce::ephemeral(&group(), self.index),
            boot: 1,
        };
        EphemeralAgent {
            group: group(),
            start,
            forget_after_ms: FORGET_AFTER_MS,
            plugins: BTreeSet::new(),
        }
    }

    /// What the leader decides when the agent connects.
    pub fn decide_arrival(&self, name: &str, agent: EphemeralAgent, stream: Stream) -> Arrival {
        let connected = stream == Stream::Open;
        let node = &node(name);
        let AgentStart { nonce, boot } = &agent.start;
        let known_generation = 0;
        let mismatch = find_reject_reason(
            &self.state,
            node,
            nonce,
            *boot,
            self.state.generation,
            known_generation,
            connected,
        );
        let newcomer = Newcomer {
            node,
            agent,
            kong: &pod_kong(),
            mismatch,
            connected,
        };
        decide_arrival(&self.state, &self.fleet, self.now, newcomer)
    }

    #[track_caller]
    pub fn arrive(&mut self, name: &str, agent: EphemeralAgent) {
        let start = agent.start.clone();
        match self.decide_arrival(name, agent, Stream::Closed) {
            Arrival::New(command) => self.apply(*command).unwrap(),
            other => panic!("{name} does not arrive: {other:?}"),
        }
        self.running.insert(node(name), start);
    }

    #[track_caller]
    pub fn start(&mut self, name: &str) {
        self.arrive(name, self.new_agent());
    }

    /// Restarts the pod's agent, which keeps its installation.
    pub fn restart(&mut self, name: &str) {
        let start = self.running.get_mut(&node(name)).unwrap();
        start.boot += 1;
        let command = plan_registration(
            &self.state,
            &node(name),
            &group(),
            &start.nonce,
            start.boot,
            Format::CURRENT,
            &pod_kong(),
        );
        self.apply(command.unwrap()).unwrap();
    }

    /// Stops the reports of the pod, and returns its agent.
    pub fn silence(&mut self, name: &str) -> EphemeralAgent {
        EphemeralAgent {
            start: self.running.remove(&node(name)).unwrap(),
            ..self.new_agent()
        }
    }

    /// This start of the pod's agent tells the leader that it ends, and gives up its lease.
    pub fn say_goodbye(
        &mut self,
        name: &str,
        start: AgentStart,
        cause: Departure,
    ) -> Result<(), Code> {
        self.apply(Command::ChangeEphemeral {
            node: node(name),
            change: EphemeralChange::Forget { start, cause },
        })?;
        self.fleet
            .reports
            .entry(node(name))
            .and_modify(|report| report.lease_until = Timestamp::default());
        Ok(())
    }

    /// Stops the pod, whose agent tells the leader that it ends.
    pub fn end(&mut self, name: &str, cause: Departure) {
        let start = self.silence(name).start;
        self.say_goodbye(name, start, cause).unwrap();
    }

    pub fn plugin(&self) -> PluginName {
        PluginName::parse(PLUGIN).unwrap()
    }

    pub fn install(&mut self) {
        let request = self.request().install(VERSION);
        self.start_operation(kctl_admission::install(self.sources(), &request));
    }

    /// Starts the dry run of a first install on this pod. A rehearsal needs other code to compare with,
    /// so the pod reports a copy of the plugin that was installed by hand.
    pub fn start_dry_run(&mut self, name: &str) {
        let copy = FoundPlugin {
            plugin: self.plugin(),
            version: String::new(),
            digest: None,
            dir: String::new(),
            loaded: true,
            placed: None,
            external: false,
            set_nginx: false,
            server: None,
        };
        self.report_all();
        let report = self.fleet.reports.get_mut(&node(name)).unwrap();
        report.status.found.push(copy);
        self.policy.rehearsal_only = true;
        self.policy.traffic = TrafficCheck::Enforce;
        let request = v1::InstallRequest {
            adopt: true,
            ..self.request().install(VERSION)
        };
        self.start_operation(kctl_admission::install(self.sources(), &request));
    }

    pub fn remove(&mut self) {
        let request = self.request().remove();
        self.start_operation(kctl_admission::remove(self.sources(), &request));
    }

    fn request(&self) -> Request<'_> {
        Request {
            serial: self.index,
            target: &self.target,
            waves: &["1", "100%"],
            policy: self.policy.clone(),
        }
    }

    fn sources(&self) -> ViewSources<'_> {
        sources(&self.state, &self.fleet, self.now)
    }

    fn start_operation(&mut self, decision: Result<Decision, Fault>) {
        let operation = expect_operation(decision);
        self.current = operation.id.clone();
        self.apply_as_person(Command::StartOperation { operation });
    }

    #[track_caller]
    pub fn intervene(&mut self, what: Intervention) {
        let request = RequestKey {
            id: format!("request-{}", self.changes),
            body: String::new(),
        };
        self.apply_as_person(Command::Intervene {
            operation: self.current.clone(),
            request,
            reason: "because".into(),
            what,
        });
    }

    pub fn operation(&self) -> &Operation {
        &self.state.operations[&self.current]
    }

    /// Whether the node's spec enables the plugin.
    pub fn is_enabled_on(&self, name: &str) -> bool {
        node_spec(&self.state, &node(name))
            .plugins
            .get(&self.plugin())
            .is_some_and(|plugin| plugin.enabled.is_some())
    }

    /// Lets every running agent report that it follows its spec.
    pub fn report_all(&mut self) {
        for (id, start) in &self.running {
            let spec = node_spec(&self.state, id);
            let plugins = spec
                .plugins
                .into_iter()
                .map(|(name, plugin)| (name, fulfil(plugin)));
            let status = NodeStatus {
                kong: if self.state.is_ephemeral(id) {
                    pod_kong()
                } else {
                    machine_kong()
                },
                plugins: Arc::new(plugins.collect()),
                // Two empty scans are what a removal needs to go on.
                task: spec.task.map(|task| EntityReport {
                    scans: 2,
                    empty_in_a_row: 2,
                    ..EntityReport::for_task(&task)
                }),
                configures: true,
                ..NodeStatus::default()
            };

            let empty_since = status
                .entity_reports()
                .map(|scan| (scan.operation.clone(), self.now))
                .collect();
            let report = AgentReport {
                status,
                boot: start.boot,
                last_seen: self.now,
                lease_until: self.now.plus_ms(LEASE_MS),
                empty_since,
                ..AgentReport::default()
            };
            self.fleet.reports.insert(id.clone(), report);
        }
    }

    /// Agents report, and the leader decides once.
    pub fn run_round(&mut self) {
        self.now = self.now.plus_ms(ROUND_MS);
        self.report_all();

        let plan = plan(&self.state, &self.fleet, self.now);
        self.waiting = plan.report.into_values().flatten().collect();
        for command in plan.commands {
            // An excuse earlier in the same plan supersedes decisions about its node.
            assert!(matches!(
                self.apply(command),
                Ok(()) | Err(Code::SUPERSEDED)
            ));
        }
    }

    pub fn wait(&mut self, ms: u64) {
        (0..ms / ROUND_MS).for_each(|_| self.run_round());
    }

    #[track_caller]
    pub fn run_until(&mut self, condition: impl Fn(&Self) -> bool) {
        for _ in 0..1_000 {
            if condition(self) {
                return;
            }
            self.run_round();
        }
        panic!(
            "never got there: {:?} {:#?}",
            self.waiting,
            self.operation()
        );
    }

    /// Runs until the operation has ended, and returns it.
    #[track_caller]
    pub fn run_to_end(&mut self) -> &Operation {
        self.run_until(|pods| pods.operation().phase.has_ended());
        self.operation()
    }
}
