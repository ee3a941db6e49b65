//! A model of how plugin configurations get into Kong: people change revisions, one node at a time writes them, and others
//! change Kong too.
//!
//! It has one configuration and two nodes. A value in Kong is the revision that wrote it, or [`OTHERS`].

use stateright::{Model, Property};

pub const NODES: usize = 2;
/// The value that somebody else gave the configuration.
const OTHERS: u8 = u8::MAX;

/// A guard to leave out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// An agent writes without asking the leader whether it still has the task.
    Unconfirmed,
    /// An agent goes on writing when its lease is renewed after a gap.
    GapIgnored,
    /// Another node gets the task while the former one still has its lease.
    LeaseIgnored,
    /// A node's answer about an older revision counts.
    AnswerUnchecked,
    /// The task of an applied revision keeps its grant.
    SameGrant,
    /// An agent writes again after it reported that Kong has the revision.
    NeverDone,
}

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// Revisions that people set.
    pub revisions: u8,
    /// How often others change Kong.
    pub changes: u8,
    /// How often a node is unreachable for longer than its lease.
    pub silences: u8,
    pub restarts: u8,
    pub mutant: Option<Mutant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Task {
    grant: u8,
    revision: u8,
    write: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Round {
    task: Task,
    confirmed: bool,
    /// The lease had a gap since the confirmation.
    gap: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    leased: bool,
    /// The task in the newest spec that arrived.
    task: Option<Task>,
    round: Option<Round>,
    /// The task for which the agent found everything in Kong.
    done: Option<Task>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    revision: u8,
    applied: bool,
    applier: Option<(usize, u8)>,
    grants: u8,
    /// What the leader heard last from each node.
    heard: [Option<Task>; NODES],
    nodes: [Node; NODES],
    kong: u8,
    /// Others changed Kong after the newest revision was applied.
    kept: bool,
    /// Others changed Kong since the newest revision was set.
    touched: bool,
    changes: u8,
    silences: u8,
    restarts: u8,
    broken: Option<Law>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Law {
    /// What others change after a revision was applied stays until the next revision.
    ChangesStay,
    /// An older revision never replaces a newer one.
    NewestStays,
    /// A revision counts as applied only if Kong had it.
    AppliedIsThere,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Set,
    Assign(usize),
    Conclude,
    Deliver(usize),
    Hear(usize),
    /// A node is unreachable for longer than its lease, and another one may take over.
    Silence(usize),
    Renew(usize),
    Compare(usize),
    Confirm(usize),
    Write(usize),
    OthersChange,
    /// An agent starts again, and remembers only its spec.
    Restart(usize),
}

impl Setup {
    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }
}

impl World {
    /// The task in the spec of a node.
    fn task(&self, node: usize) -> Option<Task> {
        let (_, grant) = self.applier.filter(|(applier, _)| *applier == node)?;
        Some(Task {
            grant,
            revision: self.revision,
            write: !self.applied,
        })
    }

    fn grant(&mut self) -> u8 {
        self.grants += 1;
        self.grants
    }

    fn regrant(&mut self) {
        if let Some((node, _)) = self.applier {
            self.applier = Some((node, self.grant()));
        }
    }

    fn happen(&mut self, setup: &Setup, action: &Action) -> Option<()> {
        match *action {
            Action::Set => {
                self.revision += 1;
                (self.applied, self.kept, self.touched) = (false, false, false);
                self.regrant();
            }
            Action::Assign(node) => {
                let grant = self.grant();
                self.applier = Some((node, grant));
            }
            Action::Conclude => {
                let (node, grant) = self.applier?;
                let heard = self.heard[node]?;
                let answers = heard.grant == grant || setup.is(Mutant::AnswerUnchecked);
                if self.applied || !answers {
                    return None;
                }
                self.applied = true;
                if self.kong != self.revision && !self.touched {
                    self.broken = Some(Law::AppliedIsThere);
                }
                if !setup.is(Mutant::SameGrant) {
                    self.regrant();
                }
            }
            Action::Deliver(node) => self.nodes[node].task = self.task(node),
            Action::Hear(node) => self.heard[node] = self.nodes[node].done,
            Action::Silence(node) => {
                self.silences -= 1;
                self.nodes[node].leased = false;
                if let Some(round) = &mut self.nodes[node].round {
                    round.gap = true;
                }
            }
            Action::Renew(node) => {
                self.nodes[node].leased = true;
                // A stream begins with the agent's present report.
                self.heard[node] = self.nodes[node].done;
            }
            Action::Compare(node) => {
                let task = self.nodes[node].task?;
                let is_done = self.nodes[node].done == Some(task) && !setup.is(Mutant::NeverDone);
                if !task.write || is_done {
                    return None;
                }
                if self.kong == task.revision {
                    self.nodes[node].done = Some(task);
                } else {
                    let confirmed = setup.is(Mutant::Unconfirmed);
                    self.nodes[node].round = Some(Round {
                        task,
                        confirmed,
                        gap: false,
                    });
                }
            }
            Action::Confirm(node) => {
                let round = self.nodes[node].round.as_mut()?;
                round.confirmed = true;
                if self.applier != Some((node, round.task.grant)) {
                    self.nodes[node].round = None;
                }
            }
            Action::Write(node) => {
                let round = self.nodes[node].round.take()?;
                if !self.nodes[node].leased || (round.gap && !setup.is(Mutant::GapIgnored)) {
                    return Some(());
                }
                if self.kept {
                    self.broken = Some(Law::ChangesStay);
                } else if self.kong != OTHERS && self.kong > round.task.revision {
                    self.broken = Some(Law::NewestStays);
                }
                self.kong = round.task.revision;
            }
            Action::Restart(node) => {
                self.restarts -= 1;
                let task = self.nodes[node].task;
                self.nodes[node] = Node {
                    task,
                    ..Node::default()
                };
            }
            Action::OthersChange => {
                self.changes -= 1;
                self.kong = OTHERS;
                (self.touched, self.kept) = (true, self.applied);
            }
        }
        Some(())
    }
}

impl Model for Setup {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        vec![World {
            revision: 0,
            applied: true,
            applier: None,
            grants: 0,
            heard: [None; NODES],
            nodes: [Node {
                leased: true,
                ..Node::default()
            }; NODES],
            kong: 0,
            kept: false,
            touched: false,
            changes: self.changes,
            silences: self.silences,
            restarts: self.restarts,
            broken: None,
        }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.broken.is_some() {
            return;
        }
        if world.revision < self.revisions {
            actions.push(Action::Set);
        }
        if world.changes > 0 {
            actions.push(Action::OthersChange);
        }
        actions.push(Action::Conclude);
        for node in 0..NODES {
            // The leader waits until the former node's lease has ended.
            let is_free = world.applier.is_none_or(|(former, _)| {
                former != node && (!world.nodes[former].leased || self.is(Mutant::LeaseIgnored))
            });
            if world.revision > 0
                && is_free
                && world.nodes[node].leased
                && world.grants < 2 * self.revisions + 2
            {
                actions.push(Action::Assign(node));
            }
            actions.extend([Action::Deliver(node), Action::Hear(node)]);
            if world.restarts > 0 {
                actions.push(Action::Restart(node));
            }
            match (&world.nodes[node].round, world.nodes[node].leased) {
                (Some(round), _) if round.confirmed => actions.push(Action::Write(node)),
                (Some(_), _) => actions.push(Action::Confirm(node)),
                (None, true) => actions.push(Action::Compare(node)),
                (None, false) => {}
            }
            if !world.nodes[node].leased {
                actions.push(Action::Renew(node));
            } else if world.silences > 0 {
                actions.push(Action::Silence(node));
            }
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.happen(self, &action)?;
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("changes stay", |_, w: &World| {
                w.broken != Some(Law::ChangesStay)
            }),
            Property::always("the newest stays", |_, w: &World| {
                w.broken != Some(Law::NewestStays)
            }),
            Property::always("applied is there", |_, w: &World| {
                w.broken != Some(Law::AppliedIsThere)
            }),
            Property::sometimes("the last revision is applied", |s: &Self, w: &World| {
                w.revision == s.revisions && w.applied && w.kong == w.revision
            }),
        ]
    }
}
