//! A model of ephemeral nodes, which come and go while a plugin is installed and removed.
//!
//! A *pod* is a running Kong with its agent. Pods start under a few node names, lose their
//! connection, and end. An ending pod sends a *goodbye*, which asks the leader to forget its node.
//! A node that the leader does not hear is *silent*. Each operation has two waves: one node (the
//! *canary*), then the rest. A node *proves* a wave by reporting that it has reached its *spec*,
//! the desired state from the leader. Sets of nodes are bit masks.
//!
//! [`leader`] has the decisions; this file has the pods, the events and the invariants.
//!
//! The main model covers what happens within a node, and entities. Here a node has the plugin or
//! not, and no release fails.

mod leader;

use stateright::{Model, Property};

use crate::cluster::Kind;
use crate::mask::{EMPTY, Mask, NODES, bit, insert, is_subset, nodes, overlaps, remove, without};
use leader::{CANARY_WAVE, Cluster, Command, LAST_WAVE, Report, Spec, Start, WAVES};

// The names of the invariants.

/// A wave of an install passes only if a node that is still present has proved the release. While
/// other nodes wait, that proof must come from this wave.
pub const PROOF: &str = "proof";
/// An operation lists in its result every silent node that it has not reached.
pub const NAMED: &str = "named";
/// A goodbye, or a decision about silence, never removes an agent that has started since.
pub const GOODBYE: &str = "goodbye";
/// When nothing is left to do, every pod that can be reached has the plugin exactly if the group
/// has it.
pub const EXACT: &str = "exact";
/// When nothing is left to do and a pod can be reached, no operation runs.
pub const ENDS: &str = "ends";
pub const INVARIANTS: [&str; 5] = [PROOF, NAMED, GOODBYE, EXACT, ENDS];
/// States that must be reached; otherwise a run proves nothing.
pub const GOALS: [&str; 4] = [ALL_DONE, WAVE_REFILLED, SILENT_NODE_NAMED, LEFTOVER];
const ALL_DONE: &str = "all done";
/// The pod of the first wave has ended, and another one has proved that wave.
const WAVE_REFILLED: &str = "a wave is refilled";
const SILENT_NODE_NAMED: &str = "a silent node is named";
/// A node may have the plugin although its group does not.
const LEFTOVER: &str = "a leftover";

/// A deliberate bug, which the checker must find as a violated invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// A wave passes although no node is left that proved the release.
    EmptyWavePasses,
    /// A wave that has lost its nodes gets no other.
    NoRefill,
    /// The entries of a node stay in the open waves when it goes.
    GoneNodeStays,
    /// A node that arrives takes no part in the running operation.
    ArrivalSkipsOperation,
    /// An operation does not name the silent nodes that it missed.
    SilentNodeUnnamed,
    /// A node that arrives keeps a plugin that the group lacks.
    ReturnerKeepsRemoved,
    /// The same for a node that is registered already.
    KnownKeepsRemoved,
    /// An agent mentions only the files that it has, not those that its spec lets it fetch.
    SpecUnmentioned,
    /// The goodbye of a former pod removes its successor.
    StaleGoodbyeCounts,
    /// A verdict on a former node counts for the one that has its name now.
    FormerVerdictCounts,
    /// The report of a former node of the same name counts as proof that a leftover is gone.
    FormerLeftoverCounts,
}

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The pods that run at the beginning.
    pub running: Mask,
    /// The node names that pods may have.
    pub names: Mask,
    /// Requests of users, in this order. The plugin is installed at the beginning if the first one
    /// removes it.
    pub requests: &'static [Kind],
    pub budget: Budget,
    pub mutant: Option<Mutant>,
}

impl Setup {
    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }
}

/// How often each event can still happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Budget {
    /// A new pod starts, or the container of a former one.
    pub starts: u8,
    /// A pod ends. Its goodbye arrives at any later time, or never.
    pub stops: u8,
    /// A pod loses its connection and goes on serving.
    pub cuts: u8,
    /// A proposal of the leader is committed after later ones, or never.
    pub delayed: u8,
}

/// Whether a pod runs, and how it is connected to the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum PodState {
    #[default]
    Ended,
    /// The pod serves, but cannot reach the leader.
    Cut,
    Connecting,
    Connected,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Pod {
    /// Identifies this run of the agent. Later runs under the same name compare greater.
    start: Start,
    state: PodState,
    /// The newest spec from a session.
    spec: Option<Spec>,
    has_plugin: bool,
}

/// The complete state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    cluster: Cluster,
    reports: [Option<Report>; NODES],
    pods: [Pod; NODES],
    /// The newest goodbye on its way, for each name.
    goodbyes: [Option<Start>; NODES],
    /// A proposal that is not committed yet.
    delayed: Option<Command>,
    requests_made: usize,
    budget: Budget,
    /// The nodes that proved each wave of the running operation themselves, since they arrived.
    proved: [Mask; WAVES],
    violation: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A user starts an operation.
    Request(Kind),
    /// The leader proposes a command, which is committed at once.
    Propose(Command),
    /// The leader proposes a command, which may be committed later.
    Delay(Command),
    CommitDelayed,
    /// A pod's agent opens a session.
    Hello(usize),
    DeliverSpec(usize),
    /// A pod installs or removes the plugin, as its spec says.
    Act(usize),
    Report(usize),
    Goodbye(usize),
    /// A new pod starts. A copied disk, or the spec of a lagging member, may give it the plugin.
    Start {
        node: usize,
        has_plugin: bool,
    },
    /// The container of a pod starts again, with its disk.
    Restart {
        node: usize,
        has_plugin: bool,
    },
    Stop(usize),
    Cut(usize),
    Reconnect(usize),
}

impl World {
    /// The events that happen sooner or later, without a person or a fault.
    fn inevitable_actions(&self, setup: &Setup) -> Vec<Action> {
        let mut actions: Vec<_> = self
            .cluster
            .plan(setup, &self.reports)
            .into_iter()
            .map(Action::Propose)
            .collect();
        for (node, pod) in self.pods.iter().enumerate() {
            if pod.state != PodState::Connected {
                actions.extend(self.cluster.command_for_silence(node).map(Action::Propose));
            }
            match pod.state {
                PodState::Ended => {}
                PodState::Cut => actions.push(Action::Act(node)),
                PodState::Connecting => actions.extend([Action::Act(node), Action::Hello(node)]),
                PodState::Connected => actions.extend([
                    Action::Act(node),
                    Action::DeliverSpec(node),
                    Action::Report(node),
                ]),
            }
        }
        actions
    }

    /// The events that may happen or not.
    fn add_optional_actions(&self, setup: &Setup, actions: &mut Vec<Action>) {
        if self.cluster.operation.is_none()
            && let Some(kind) = setup.requests.get(self.requests_made)
        {
            actions.push(Action::Request(*kind));
        }
        if self.delayed.is_some() {
            actions.push(Action::CommitDelayed);
        }

        for node in nodes(setup.names) {
            let pod = &self.pods[node];
            let budget = self.budget;
            if self.goodbyes[node].is_some() {
                actions.push(Action::Goodbye(node));
            }
            if pod.state == PodState::Cut {
                actions.push(Action::Reconnect(node));
            }
            if pod.state == PodState::Connected && budget.cuts > 0 {
                actions.push(Action::Cut(node));
            }
            if pod.state != PodState::Ended && budget.stops > 0 {
                actions.push(Action::Stop(node));
            }

            if pod.state != PodState::Ended || budget.starts == 0 {
                continue;
            }
            for has_plugin in [false, true] {
                actions.push(Action::Start { node, has_plugin });
                // At a restart, an outdated spec from a lagging member can add or remove the
                // plugin. But an agent that has stored a spec rejects older ones, and so keeps its
                // state.
                let accepts_outdated_spec = pod.spec.is_none();
                let is_possible = accepts_outdated_spec || has_plugin == pod.has_plugin;
                let has_run_before = pod.start.boot > 0;
                if has_run_before && is_possible {
                    actions.push(Action::Restart { node, has_plugin });
                }
            }
        }
    }

    fn apply_action(&mut self, setup: &Setup, action: Action) {
        match action {
            Action::Request(kind) => {
                self.requests_made += 1;
                self.proved = [EMPTY; WAVES];
                self.commit(setup, Command::Begin(kind));
            }
            Action::Propose(command) => self.commit(setup, command),
            Action::Delay(command) => {
                self.budget.delayed -= 1;
                self.delayed = Some(command);
            }
            Action::CommitDelayed => {
                if let Some(command) = self.delayed.take() {
                    self.commit(setup, command);
                }
            }
            Action::Goodbye(node) => {
                if let Some(start) = self.goodbyes[node].take() {
                    self.commit(setup, Command::Forget { node, start });
                }
            }
            Action::Hello(node) => self.open_session(setup, node),
            Action::DeliverSpec(node) => self.pods[node].spec = Some(self.cluster.spec(node)),
            Action::Act(node) => {
                let pod = &mut self.pods[node];
                pod.has_plugin = pod
                    .spec
                    .and_then(|spec| spec.wants_plugin)
                    .unwrap_or(pod.has_plugin);
            }
            Action::Report(node) => {
                let Pod {
                    spec, has_plugin, ..
                } = self.pods[node];
                self.reports[node] = spec.map(|spec| Report {
                    grant: spec.grant,
                    has_plugin,
                });
            }
            Action::Start { node, has_plugin } => {
                self.budget.starts -= 1;
                let start = Start {
                    installation: self.pods[node].start.installation + 1,
                    boot: 1,
                };
                self.pods[node] = Pod {
                    start,
                    state: PodState::Connecting,
                    spec: None,
                    has_plugin,
                };
            }
            Action::Restart { node, has_plugin } => {
                self.budget.starts -= 1;
                let pod = &mut self.pods[node];
                pod.start.boot += 1;
                pod.state = PodState::Connecting;
                pod.has_plugin = has_plugin;
            }
            Action::Stop(node) => {
                self.budget.stops -= 1;
                self.pods[node].state = PodState::Ended;
                self.goodbyes[node] = Some(self.pods[node].start);
            }
            Action::Cut(node) => {
                self.budget.cuts -= 1;
                self.pods[node].state = PodState::Cut;
            }
            Action::Reconnect(node) => self.pods[node].state = PodState::Connecting,
        }
    }

    fn open_session(&mut self, setup: &Setup, node: usize) {
        let Pod {
            start,
            spec,
            has_plugin,
            ..
        } = self.pods[node];
        let will_fetch = spec.is_some_and(|spec| spec.wants_plugin == Some(true))
            && !setup.has_mutant(Mutant::SpecUnmentioned);
        let may_have_plugin = has_plugin || will_fetch;
        let command = self
            .cluster
            .command_for_hello(setup, node, start, may_have_plugin);
        self.commit(setup, command);
        self.pods[node].state = PodState::Connected;
        self.reports[node] = None;
    }

    /// Applies a command, and checks it if it is accepted.
    fn commit(&mut self, setup: &Setup, command: Command) {
        let before = self.cluster.clone();
        let is_rejected = self.cluster.apply(setup, command).is_none();
        if is_rejected {
            return;
        }

        match command {
            Command::Arrive { node, .. } => {
                // The proofs of a former node of this name no longer count.
                for proved in &mut self.proved {
                    remove(proved, node);
                }
            }
            Command::Excuse { node, start } | Command::Forget { node, start } => {
                // The command is about the agent run `start`, and must not hit a later run.
                let hits_no_later_run =
                    before.records[node].is_some_and(|record| record.start <= start);
                self.require(GOODBYE, hits_no_later_run);
                // The leader ends the session.
                if self.pods[node].state == PodState::Connected {
                    self.pods[node].state = PodState::Connecting;
                }
            }
            Command::Settle {
                node,
                wave,
                arrival,
                ..
            } => {
                // `Settle` records that a node has done its wave. It is no proof if another pod has
                // arrived under that name since.
                let is_same_node =
                    before.records[node].is_some_and(|record| record.arrival == arrival);
                if is_same_node {
                    insert(&mut self.proved[wave], node);
                }
            }
            Command::Advance { wave, .. } => self.check_wave_is_proved(&before, wave),
            Command::Finish { .. } => {
                let reached = self.proved[CANARY_WAVE] | self.proved[LAST_WAVE];
                let missed = without(before.silent(), reached);
                self.require(NAMED, is_subset(missed, self.cluster.missed_nodes));
            }
            _ => {}
        }
    }

    /// Checks [`PROOF`] for a wave that has just passed. `before` is the state in which it passed.
    fn check_wave_is_proved(&mut self, before: &Cluster, wave: usize) {
        let is_install = before
            .operation
            .is_some_and(|operation| operation.kind == Kind::Install);
        if is_install {
            // The canary wave needs a proof of its own. The last wave may also rely on the canary.
            let proved = self.proved[wave] | self.proved[CANARY_WAVE];
            self.require(PROOF, overlaps(proved, before.present()));
        }
    }

    /// Remembers the first violated invariant.
    fn require(&mut self, invariant: &'static str, holds: bool) {
        if !holds && self.violation.is_none() {
            self.violation = Some(invariant);
        }
    }

    /// Whether nothing is left to do: no inevitable event would change the state.
    fn is_at_rest(&self, setup: &Setup) -> bool {
        self.inevitable_actions(setup)
            .into_iter()
            .all(|action| setup.next_state(self, action).is_none())
    }

    fn connected_pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods
            .iter()
            .filter(|pod| pod.state == PodState::Connected)
    }

    /// Whether the state violates [`EXACT`].
    fn has_lasting_mismatch(&self, setup: &Setup) -> bool {
        self.cluster.operation.is_none()
            && self.is_at_rest(setup)
            && self
                .connected_pods()
                .any(|pod| pod.has_plugin != self.cluster.installed)
    }

    /// Whether the state violates [`ENDS`].
    fn has_stuck_operation(&self, setup: &Setup) -> bool {
        self.cluster.operation.is_some()
            && self.is_at_rest(setup)
            && self.connected_pods().next().is_some()
    }
}

impl Model for Setup {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let installed = self.requests.first() == Some(&Kind::Remove);
        let mut world = World {
            cluster: Cluster::new(installed),
            reports: [None; NODES],
            pods: [Pod::default(); NODES],
            goodbyes: [None; NODES],
            delayed: None,
            requests_made: 0,
            budget: self.budget,
            proved: [EMPTY; WAVES],
            violation: None,
        };
        for node in nodes(self.running) {
            world.pods[node] = Pod {
                start: Start {
                    installation: 1,
                    boot: 1,
                },
                has_plugin: installed,
                ..Pod::default()
            };
            world.apply_action(self, Action::Hello(node));
            world.apply_action(self, Action::DeliverSpec(node));
        }
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for action in world.inevitable_actions(self) {
            actions.push(action);
            if let Action::Propose(command) = action
                && world.budget.delayed > 0
                && world.delayed.is_none()
            {
                actions.push(Action::Delay(command));
            }
        }
        world.add_optional_actions(self, actions);
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.apply_action(self, action);
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(PROOF, |_, world: &World| world.violation != Some(PROOF)),
            Property::always(NAMED, |_, world: &World| world.violation != Some(NAMED)),
            Property::always(GOODBYE, |_, world: &World| world.violation != Some(GOODBYE)),
            Property::always(EXACT, |setup: &Self, world: &World| {
                !world.has_lasting_mismatch(setup)
            }),
            Property::always(ENDS, |setup: &Self, world: &World| {
                !world.has_stuck_operation(setup)
            }),
            Property::sometimes(ALL_DONE, |setup: &Self, world: &World| {
                world.requests_made == setup.requests.len() && world.cluster.operation.is_none()
            }),
            Property::sometimes(WAVE_REFILLED, |_, world: &World| {
                let first_canary = 0;
                let replacements = without(world.proved[CANARY_WAVE], bit(first_canary));
                world.goodbyes[first_canary].is_some() && replacements != EMPTY
            }),
            Property::sometimes(SILENT_NODE_NAMED, |_, world: &World| {
                world.cluster.missed_nodes != EMPTY
            }),
            Property::sometimes(LEFTOVER, |_, world: &World| {
                world.cluster.records.iter().flatten().any(|r| r.leftover)
            }),
        ]
    }
}
