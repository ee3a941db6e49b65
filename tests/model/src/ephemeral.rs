//! A model of ephemeral nodes: pods start, say goodbye, fall silent, are forgotten and return, while a plugin is installed and
//! removed in two waves each. [`leader`] has the decisions; this file has the pods, the events and the invariants.
//!
//! The main model covers what happens within a node, and entities. Here a node has the plugin or not, and no release fails.

mod leader;

use stateright::{Model, Property};

use crate::cluster::Kind;
use crate::mask::{Mask, NODES, bit, nodes};
use leader::{Cluster, Command, Report, Spec, Start};

/// No wave of an install passes unless a node that is still there has proved the release, in this wave if others wait.
pub const PROOF: &str = "proof";
/// An operation names every silent node that it has not reached.
pub const NAMED: &str = "named";
/// A goodbye, or a decision about silence, removes no later start.
pub const GOODBYE: &str = "goodbye";
/// When nothing is left to do, every pod that can be reached has the plugin exactly if the group has it.
pub const EXACT: &str = "exact";
/// When nothing is left to do and a pod can be reached, no operation runs.
pub const ENDS: &str = "ends";
pub const LAWS: [&str; 5] = [PROOF, NAMED, GOODBYE, EXACT, ENDS];
/// States that must be reached; otherwise a run proves nothing.
pub const GOALS: [&str; 4] = [
    "all done",
    "a wave is refilled",
    "a silent node is named",
    "a leftover",
];

/// A guard to leave out.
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
    SilentNodeUnnamed,
    /// A node that arrives keeps a plugin that the group lacks.
    ReturnerKeepsRemoved,
    /// The same for a node that is registered already.
    KnownKeepsRemoved,
    /// An agent mentions only the files that it has, not those that its spec lets it fetch.
    SpecUnmentioned,
    StaleGoodbyeCounts,
    /// A verdict on a former node counts for the one that has its name now.
    FormerVerdictCounts,
    /// A leftover is forgotten on the word of a former node of that name.
    FormerLeftoverCounts,
}

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The pods that run at the beginning, and the names that pods may have.
    pub running: Mask,
    pub names: Mask,
    /// Requests of users, in this order. The plugin is installed at the beginning if the first one removes it.
    pub asks: &'static [Kind],
    pub budget: Budget,
    pub mutant: Option<Mutant>,
}

impl Setup {
    fn is(&self, mutant: Mutant) -> bool {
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
    pub late: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Link {
    #[default]
    Ended,
    Cut,
    Connecting,
    Connected,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Pod {
    start: Start,
    link: Link,
    /// The newest spec from a session.
    spec: Option<Spec>,
    has_plugin: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    cluster: Cluster,
    reports: [Option<Report>; NODES],
    pods: [Pod; NODES],
    /// The newest goodbye on its way, for each name.
    goodbyes: [Option<Start>; NODES],
    late: Option<Command>,
    asked: usize,
    budget: Budget,
    /// The nodes that proved each wave of the running operation themselves, since they arrived.
    proved: [Mask; 2],
    broken: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Ask(Kind),
    /// The leader proposes a command, which is committed at once.
    Lead(Command),
    Late(Command),
    Land,
    Hello(usize),
    Deliver(usize),
    Act(usize),
    Report(usize),
    Goodbye(usize),
    /// A new pod starts. A copied disk, or the spec of a lagging member, may give it the plugin.
    Start {
        node: usize,
        has_plugin: bool,
    },
    Restart {
        node: usize,
        has_plugin: bool,
    },
    Stop(usize),
    Cut(usize),
    Return(usize),
}

impl World {
    /// The events that happen sooner or later, without a person or a fault.
    fn due(&self, setup: &Setup) -> Vec<Action> {
        let mut due: Vec<_> = self
            .cluster
            .plan(setup, &self.reports)
            .into_iter()
            .map(Action::Lead)
            .collect();
        for (node, pod) in self.pods.iter().enumerate() {
            if pod.link != Link::Connected {
                due.extend(self.cluster.expire(node).map(Action::Lead));
            }
            match pod.link {
                Link::Ended => {}
                Link::Cut => due.push(Action::Act(node)),
                Link::Connecting => due.extend([Action::Act(node), Action::Hello(node)]),
                Link::Connected => due.extend([
                    Action::Act(node),
                    Action::Deliver(node),
                    Action::Report(node),
                ]),
            }
        }
        due
    }

    /// The events that may happen or not.
    fn possible(&self, setup: &Setup, actions: &mut Vec<Action>) {
        actions.extend(
            setup
                .asks
                .get(self.asked)
                .filter(|_| self.cluster.operation.is_none())
                .copied()
                .map(Action::Ask),
        );
        actions.extend(self.late.map(|_| Action::Land));

        for node in nodes(setup.names) {
            let pod = &self.pods[node];
            let budget = self.budget;
            actions.extend(self.goodbyes[node].map(|_| Action::Goodbye(node)));
            actions.extend((pod.link == Link::Cut).then_some(Action::Return(node)));
            actions.extend(
                (pod.link == Link::Connected && budget.cuts > 0).then_some(Action::Cut(node)),
            );
            actions.extend(
                (pod.link != Link::Ended && budget.stops > 0).then_some(Action::Stop(node)),
            );

            for has_plugin in [false, true]
                .into_iter()
                .filter(|_| pod.link == Link::Ended && budget.starts > 0)
            {
                actions.push(Action::Start { node, has_plugin });
                // An agent that has had a session rejects the spec of a lagging member.
                let may_be_so = pod.spec.is_none() || has_plugin == pod.has_plugin;
                actions.extend(
                    (pod.start.boot > 0 && may_be_so)
                        .then_some(Action::Restart { node, has_plugin }),
                );
            }
        }
    }

    fn happen(&mut self, setup: &Setup, action: Action) {
        match action {
            Action::Ask(kind) => {
                (self.asked, self.proved) = (self.asked + 1, [0; 2]);
                self.commit(setup, Command::Begin(kind));
            }
            Action::Lead(command) => self.commit(setup, command),
            Action::Late(command) => {
                (self.late, self.budget.late) = (Some(command), self.budget.late - 1)
            }
            Action::Land => self
                .late
                .take()
                .into_iter()
                .for_each(|command| self.commit(setup, command)),
            Action::Goodbye(node) => {
                let goodbye = self.goodbyes[node].take();
                goodbye
                    .into_iter()
                    .for_each(|start| self.commit(setup, Command::Forget { node, start }));
            }
            Action::Hello(node) => self.hello(setup, node),
            Action::Deliver(node) => self.pods[node].spec = Some(self.cluster.spec(node)),
            Action::Act(node) => {
                let pod = &mut self.pods[node];
                pod.has_plugin = pod
                    .spec
                    .and_then(|spec| spec.wants)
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
                    link: Link::Connecting,
                    spec: None,
                    has_plugin,
                };
            }
            Action::Restart { node, has_plugin } => {
                self.budget.starts -= 1;
                let pod = &mut self.pods[node];
                (pod.start.boot, pod.link, pod.has_plugin) =
                    (pod.start.boot + 1, Link::Connecting, has_plugin);
            }
            Action::Stop(node) => {
                self.budget.stops -= 1;
                (self.pods[node].link, self.goodbyes[node]) =
                    (Link::Ended, Some(self.pods[node].start));
            }
            Action::Cut(node) => {
                (self.pods[node].link, self.budget.cuts) = (Link::Cut, self.budget.cuts - 1)
            }
            Action::Return(node) => self.pods[node].link = Link::Connecting,
        }
    }

    fn hello(&mut self, setup: &Setup, node: usize) {
        let Pod {
            start,
            spec,
            has_plugin,
            ..
        } = self.pods[node];
        let will_fetch =
            spec.is_some_and(|spec| spec.wants == Some(true)) && !setup.is(Mutant::SpecUnmentioned);
        self.commit(
            setup,
            self.cluster
                .arrival(setup, node, start, has_plugin || will_fetch),
        );
        (self.pods[node].link, self.reports[node]) = (Link::Connected, None);
    }

    /// Applies a command, and checks it if it is accepted.
    fn commit(&mut self, setup: &Setup, command: Command) {
        let before = self.cluster.clone();
        if self.cluster.apply(setup, command).is_none() {
            return;
        }

        match command {
            Command::Arrive { node, .. } => {
                self.proved = self.proved.map(|proved| proved & !bit(node))
            }
            Command::Excuse { node, start } | Command::Forget { node, start } => {
                self.hold(
                    GOODBYE,
                    before.records[node].is_some_and(|record| record.start <= start),
                );
                // The leader ends the session.
                if self.pods[node].link == Link::Connected {
                    self.pods[node].link = Link::Connecting;
                }
            }
            Command::Settle {
                node, wave, since, ..
            } => {
                let is_own = before.records[node].is_some_and(|record| record.since == since);
                self.proved[wave] |= if is_own { bit(node) } else { 0 };
            }
            Command::Advance { wave, .. } => {
                let Some(install) = before.operation.filter(|o| o.kind == Kind::Install) else {
                    return;
                };
                let others_wait = wave == 0 && install.waves[1].open != 0;
                let proved = self.proved[wave] | if others_wait { 0 } else { self.proved[0] };
                self.hold(PROOF, proved & before.present() != 0);
            }
            Command::Finish { .. } => {
                let missed = before.silent() & !self.proved[0] & !self.proved[1];
                self.hold(NAMED, missed & !self.cluster.named == 0);
            }
            _ => {}
        }
    }

    fn hold(&mut self, law: &'static str, holds: bool) {
        self.broken = self.broken.or((!holds).then_some(law));
    }

    /// The pods that can be reached, if nothing is left to do.
    fn at_rest<'a>(&'a self, setup: &Setup) -> impl Iterator<Item = &'a Pod> + use<'a> {
        let rests = self
            .due(setup)
            .into_iter()
            .all(|action| setup.next_state(self, action).is_none());
        self.pods
            .iter()
            .filter(move |pod| rests && pod.link == Link::Connected)
    }
}

impl Model for Setup {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let installed = self.asks.first() == Some(&Kind::Remove);
        let mut world = World {
            cluster: Cluster::new(installed),
            reports: [None; NODES],
            pods: [Pod::default(); NODES],
            goodbyes: [None; NODES],
            late: None,
            asked: 0,
            budget: self.budget,
            proved: [0; 2],
            broken: None,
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
            [Action::Hello(node), Action::Deliver(node)]
                .into_iter()
                .for_each(|action| world.happen(self, action));
        }
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for action in world.due(self) {
            actions.push(action);
            if let Action::Lead(command) = action
                && world.budget.late > 0
                && world.late.is_none()
            {
                actions.push(Action::Late(command));
            }
        }
        world.possible(self, actions);
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.happen(self, action);
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(PROOF, |_, w: &World| w.broken != Some(PROOF)),
            Property::always(NAMED, |_, w: &World| w.broken != Some(NAMED)),
            Property::always(GOODBYE, |_, w: &World| w.broken != Some(GOODBYE)),
            Property::always(EXACT, |setup: &Self, w: &World| {
                w.cluster.operation.is_some()
                    || w.at_rest(setup)
                        .all(|pod| pod.has_plugin == w.cluster.installed)
            }),
            Property::always(ENDS, |setup: &Self, w: &World| {
                w.cluster.operation.is_none() || w.at_rest(setup).next().is_none()
            }),
            Property::sometimes(GOALS[0], |setup: &Self, w: &World| {
                w.asked == setup.asks.len() && w.cluster.operation.is_none()
            }),
            Property::sometimes(GOALS[1], |_, w: &World| {
                w.goodbyes[0].is_some() && w.proved[0] & !bit(0) != 0
            }),
            Property::sometimes(GOALS[2], |_, w: &World| w.cluster.named != 0),
            Property::sometimes(GOALS[3], |_, w: &World| {
                w.cluster.records.iter().flatten().any(|r| r.leftover)
            }),
        ]
    }
}
