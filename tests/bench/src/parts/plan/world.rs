//! Builds the input for the benchmark of the leader's decisions: a cluster after 50 installs that
//! succeeded on every node. It applies the commands of a real cluster, and can start one more
//! install.

use std::collections::BTreeMap;

use kctl_admission::Decision;
use kctl_inside_tests::fleet::agents::{ready_kong, verified_statuses};
use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::name::{GroupName, NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_protocol::spec::NodeStatus;
use kctl_protocol::time::Timestamp;
use kctl_rollout::fleet::{AgentReport, Fleet, ReportInterner};
use kctl_state::desired::node_spec;
use kctl_state::state::model::{NodeFacts, Release};
use kctl_state::state::operation::{NodeVerdict, Operation, Phase, StepKind};
use kctl_state::state::{ClusterState, Command, LogStamp, apply};
use kctl_views::ViewSources;

use super::START_TIME;
use crate::harness::figures::millis;

pub const PLUGINS: usize = 50;
/// How many nodes register in one log entry.
const NODES_PER_ENTRY: usize = 500;
/// Files in a release.
const FILES_PER_RELEASE: usize = 10;

/// The inputs of the leader's decisions: the replicated state, the agents' reports and the time.
pub struct World {
    pub state: ClusterState,
    pub fleet: Fleet,
    pub now: Timestamp,
    log_index: u64,
    nodes: usize,
    apply_times: BTreeMap<&'static str, Vec<f64>>,
}

pub fn group() -> GroupName {
    GroupName::parse("default").unwrap()
}

fn node_id(number: usize) -> NodeId {
    NodeId::parse(&format!("gateway-{number:05}")).unwrap()
}

fn digest(plugin: usize) -> Digest {
    Digest::of(format!("plugin {plugin}").as_bytes())
}

fn plugin_name(number: usize) -> PluginName {
    PluginName::parse(&format!("plugin-{number}")).unwrap()
}

pub fn register_release(number: usize) -> Command {
    let file = |n: usize| FileEntry {
        path: format!("kong/plugins/plugin-{number}/part{n}.lua"),
        sha256: Digest::of(format!("{number}.{n}").as_bytes()),
        size: 10_000,
    };
    Command::RegisterRelease {
        release: Release {
            plugin: plugin_name(number),
            version: "1.0.0".into(),
            digest: digest(number),
            files: (0..FILES_PER_RELEASE).map(file).collect(),
            registered_at: START_TIME,
            retained: false,
            provisional: false,
            signatures: Default::default(),
            origin: None,
            libraries: Vec::new(),
            extras: Vec::new(),
            nginx: Vec::new(),
        },
    }
}

fn register_node(number: usize) -> Command {
    Command::RegisterNode {
        node: node_id(number),
        group: group(),
        nonce: format!("{number:032x}"),
        boot: 1,
        facts: NodeFacts {
            has_admin_api: true,
            datastore: "d".repeat(64),
            propagation_ms: 5_000,
            other_format: None,
        },
    }
}

/// The id of the install of plugin `number`, in the form of a UUID.
fn operation_id(number: usize) -> OperationId {
    OperationId::new(format!("0195e3a8-0000-7000-8000-{number:012}"))
}

/// Admits the install of plugin `number` on all nodes at once. `state` must have its release.
fn admit_install(state: &ClusterState, number: usize) -> Box<Operation> {
    let request = v1::InstallRequest {
        request_id: operation_id(number).to_string(),
        plugin: plugin_name(number).to_string(),
        digest: digest(number).to_string(),
        target: Some(v1::Target {
            all_nodes: true,
            nodes: Vec::new(),
        }),
        policy: Some(v1::RolloutPolicy {
            waves: vec!["100%".into()],
            max_parallel: "100%".into(),
            no_traffic_check: true,
            ..Default::default()
        }),
        ..Default::default()
    };
    let sources = ViewSources {
        state,
        fleet: &Fleet::default(),
        report: &Default::default(),
        now: START_TIME,
    };
    match kctl_admission::install(sources, &request) {
        Ok(Decision::Start(operation)) => operation,
        other => panic!("the install was not admitted: {other:?}"),
    }
}

fn dispatch(number: usize, nodes: usize, step: usize) -> Command {
    Command::Dispatch {
        operation: operation_id(number),
        step,
        nodes: (0..nodes).map(node_id).collect(),
    }
}

/// The log entries that lead to the state, created lazily.
pub fn commands(nodes: usize) -> impl Iterator<Item = Vec<Command>> {
    let joins = (0..nodes).step_by(NODES_PER_ENTRY).map(move |from| {
        (from..nodes.min(from + NODES_PER_ENTRY))
            .map(register_node)
            .collect()
    });

    // The installs do not depend on each other, so admission needs only the nodes and the release.
    let mut registered = World::empty(nodes);
    joins.clone().for_each(|entry| registered.apply(entry));
    let installs = (0..PLUGINS).flat_map(move |number| {
        registered.apply(vec![register_release(number)]);
        install_entries(admit_install(&registered.state, number), number, nodes)
    });
    joins.chain(installs)
}

/// The log entries of one successful install, with one command each.
fn install_entries(
    operation: Box<Operation>,
    number: usize,
    nodes: usize,
) -> impl Iterator<Item = Vec<Command>> {
    let steps = operation.steps.len();
    let start_commands = [
        register_release(number),
        Command::StartOperation { operation },
    ];
    let step_commands = (0..steps).flat_map(move |step| complete_step(number, nodes, step));
    let finish = Command::FinishOperation {
        operation: operation_id(number),
        phase: Phase::Succeeded,
        unserved: Default::default(),
    };
    start_commands
        .into_iter()
        .chain(step_commands)
        .chain([finish])
        .map(|command| vec![command])
}

/// The commands that dispatch all nodes in one step of an install, verify them, and end the step.
fn complete_step(number: usize, nodes: usize, step: usize) -> [Command; 3] {
    let verdicts = (0..nodes)
        .map(|n| (node_id(n), NodeVerdict::Verified))
        .collect();
    [
        dispatch(number, nodes, step),
        Command::Settle {
            operation: operation_id(number),
            step,
            verdicts,
            starts: None,
        },
        Command::AdvanceCursor {
            operation: operation_id(number),
            from: step,
            summary: format!("{nodes}/{nodes} nodes run it"),
            scanned: None,
            checked: None,
            traffic_notes: None,
        },
    ]
}

fn command_label(command: &Command) -> &'static str {
    match command {
        Command::RegisterNode { .. } => "RegisterNode",
        Command::RegisterRelease { .. } => "RegisterRelease",
        Command::StartOperation { .. } => "StartOperation (all nodes)",
        Command::Dispatch { .. } => "Dispatch (all nodes)",
        Command::Settle { .. } => "Settle (all nodes)",
        Command::AdvanceCursor { .. } => "AdvanceCursor",
        Command::FinishOperation { .. } => "FinishOperation",
        _ => "other",
    }
}

impl World {
    fn empty(nodes: usize) -> Self {
        Self {
            state: ClusterState::default(),
            fleet: Fleet::default(),
            now: START_TIME,
            log_index: 0,
            nodes,
            apply_times: BTreeMap::new(),
        }
    }

    pub fn new(nodes: usize) -> Self {
        let mut world = Self::empty(nodes);
        for entry in commands(nodes) {
            world.apply(entry);
        }
        world
    }

    pub fn nodes(&self) -> usize {
        self.nodes
    }

    /// The milliseconds that each kind of command took.
    pub fn apply_times(&self) -> impl Iterator<Item = (&'static str, &[f64])> {
        self.apply_times
            .iter()
            .map(|(name, apply_times)| (*name, apply_times.as_slice()))
    }

    fn apply(&mut self, entry: Vec<Command>) {
        self.log_index += 1;
        for (command, offset) in entry.into_iter().zip(0..) {
            let name = command_label(&command);
            let stamp = LogStamp {
                index: self.log_index,
                offset,
                proposed_at: self.now,
            };
            let start = std::time::Instant::now();
            apply(&mut self.state, stamp, command).unwrap();
            self.apply_times
                .entry(name)
                .or_default()
                .push(millis(start.elapsed()));
        }
    }

    /// All nodes report that they match their specs.
    pub fn report_from_all_nodes(&mut self) {
        self.report_from_every_nth_node(1);
    }

    /// Every `nth` node reports that it matches its spec.
    pub fn report_from_every_nth_node(&mut self, nth: usize) {
        let mut interner = ReportInterner::default();
        for id in self.state.nodes.keys().step_by(nth) {
            let spec = node_spec(&self.state, id);
            let plugins = interner.share(verified_statuses(&spec).into());
            let status = NodeStatus {
                plugins,
                kong: ready_kong(),
                ..NodeStatus::default()
            };
            let report = AgentReport {
                status,
                boot: 1,
                last_seen: self.now,
                ..AgentReport::default()
            };
            self.fleet.reports.insert(id.clone(), report);
        }
    }

    /// Starts the install of one more plugin, whose number is [`PLUGINS`].
    pub fn start_install(&mut self) {
        self.apply(vec![register_release(PLUGINS)]);
        let operation = admit_install(&self.state, PLUGINS);
        self.apply(vec![Command::StartOperation { operation }]);
    }

    /// Dispatches all nodes in the step of that kind.
    pub fn dispatch(&mut self, kind: StepKind) {
        let steps = &self.state.operations[&operation_id(PLUGINS)].steps;
        let step = steps.iter().position(|s| s.kind == kind).unwrap();
        self.apply(vec![dispatch(PLUGINS, self.nodes, step)]);
    }
}
