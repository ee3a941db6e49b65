//! A model of how a plugin configuration gets into Kong while others change Kong too.
//!
//! A user sets a new *revision*. The leader gives one of two nodes, the *applier*, the task to
//! write it. That node compares Kong with the revision, asks the leader to confirm its task, and
//! writes while its lease lasts. Once it reports that Kong has the revision, the revision is
//! *applied*.
//!
//! The value in Kong is the number of the revision that wrote it, or [`FOREIGN_VALUE`].

use stateright::{Model, Property};

pub const NODES: usize = 2;
/// The value in Kong after a change that did not come from kctl.
const FOREIGN_VALUE: u8 = u8::MAX;

/// A bug that a test plants, to show that an invariant fails without the guard in question.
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

/// The bounds of a run, and its planted bug.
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
    /// Changes with each decision of the leader, so that outdated reports can be told apart.
    grant: u8,
    revision: u8,
    /// False once the revision is applied.
    write: bool,
}

/// The node that has the task, and the grant with which the leader gave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Applier {
    node: usize,
    grant: u8,
}

/// A write that an agent has decided on, but not made yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct PendingWrite {
    task: Task,
    confirmed: bool,
    /// The lease had a gap since the confirmation.
    lease_gap: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Node {
    has_lease: bool,
    /// The task in the newest spec that arrived.
    task: Option<Task>,
    pending_write: Option<PendingWrite>,
    /// The task for which the agent found everything in Kong.
    completed_task: Option<Task>,
}

/// The complete state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    revision: u8,
    /// The leader has recorded that Kong has the newest revision.
    applied: bool,
    applier: Option<Applier>,
    /// The number of grants so far.
    grants: u8,
    /// The completed task in each node's latest report.
    reports: [Option<Task>; NODES],
    nodes: [Node; NODES],
    kong_value: u8,
    /// Others changed Kong after the newest revision was applied.
    changed_since_applied: bool,
    /// Others changed Kong since the newest revision was set.
    changed_since_set: bool,
    foreign_changes_left: u8,
    silences_left: u8,
    restarts_left: u8,
    violation: Option<Invariant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Invariant {
    /// What others change after a revision was applied stays until the next revision.
    ForeignChangesStay,
    /// An older revision never replaces a newer one.
    NewestStays,
    /// A revision counts as applied only if Kong had it.
    AppliedReachedKong,
}

/// One event. A number in it is the index of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A user sets the next revision.
    SetRevision,
    /// The leader makes a node the applier.
    Assign(usize),
    /// The leader marks the revision as applied, if the applier has reported it.
    MarkApplied,
    DeliverSpec(usize),
    DeliverReport(usize),
    /// A node is unreachable for longer than its lease, and another one may take over.
    Silence(usize),
    RenewLease(usize),
    /// An agent compares Kong with the revision of its task.
    Compare(usize),
    /// An agent asks the leader whether it still has its task.
    Confirm(usize),
    Write(usize),
    ForeignChange,
    /// An agent starts again, and remembers only its spec.
    Restart(usize),
}

impl Setup {
    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }
}

impl World {
    /// The task in the spec of a node.
    fn task(&self, node: usize) -> Option<Task> {
        let grant = self.applier.filter(|applier| applier.node == node)?.grant;
        Some(Task {
            grant,
            revision: self.revision,
            write: !self.applied,
        })
    }

    /// Makes the node the applier, under a new grant.
    fn assign(&mut self, node: usize) {
        self.grants += 1;
        self.applier = Some(Applier {
            node,
            grant: self.grants,
        });
    }

    /// Gives the present applier a new grant, which outdates its earlier task and reports.
    fn renew_grant(&mut self) {
        if let Some(applier) = self.applier {
            self.assign(applier.node);
        }
    }

    /// Whether Kong has the value of a later revision than this one.
    fn has_newer_value_than(&self, revision: u8) -> bool {
        self.kong_value != FOREIGN_VALUE && self.kong_value > revision
    }

    /// Applies an event. `None` if the event is impossible now.
    fn apply_action(&mut self, setup: &Setup, action: &Action) -> Option<()> {
        match *action {
            Action::SetRevision => {
                self.revision += 1;
                self.applied = false;
                self.changed_since_applied = false;
                self.changed_since_set = false;
                self.renew_grant();
            }
            Action::Assign(node) => self.assign(node),
            Action::MarkApplied => self.mark_applied(setup)?,
            Action::DeliverSpec(node) => self.nodes[node].task = self.task(node),
            Action::DeliverReport(node) => self.reports[node] = self.nodes[node].completed_task,
            Action::Silence(node) => {
                self.silences_left -= 1;
                self.nodes[node].has_lease = false;
                if let Some(pending_write) = &mut self.nodes[node].pending_write {
                    pending_write.lease_gap = true;
                }
            }
            Action::RenewLease(node) => {
                self.nodes[node].has_lease = true;
                // The agent has reconnected, and its first message is its present report.
                self.reports[node] = self.nodes[node].completed_task;
            }
            Action::Compare(node) => self.compare(setup, node)?,
            Action::Confirm(node) => {
                let pending_write = self.nodes[node].pending_write.as_mut()?;
                pending_write.confirmed = true;
                // The agent drops the write if the leader no longer has this grant for it.
                let grant = pending_write.task.grant;
                if self.applier != Some(Applier { node, grant }) {
                    self.nodes[node].pending_write = None;
                }
            }
            Action::Write(node) => self.write(setup, node)?,
            Action::Restart(node) => {
                self.restarts_left -= 1;
                let task = self.nodes[node].task;
                self.nodes[node] = Node {
                    task,
                    ..Node::default()
                };
            }
            Action::ForeignChange => {
                self.foreign_changes_left -= 1;
                self.kong_value = FOREIGN_VALUE;
                self.changed_since_set = true;
                self.changed_since_applied = self.applied;
            }
        }
        Some(())
    }

    fn mark_applied(&mut self, setup: &Setup) -> Option<()> {
        let Applier { node, grant } = self.applier?;
        let report = self.reports[node]?;
        let is_current = report.grant == grant || setup.has_mutant(Mutant::AnswerUnchecked);
        if self.applied || !is_current {
            return None;
        }

        self.applied = true;
        if self.kong_value != self.revision && !self.changed_since_set {
            self.violation = Some(Invariant::AppliedReachedKong);
        }
        // With a new grant, the leader no longer confirms a write for the former task.
        if !setup.has_mutant(Mutant::SameGrant) {
            self.renew_grant();
        }
        Some(())
    }

    /// Lets an agent complete its task if Kong has the revision, or else decide to write it.
    fn compare(&mut self, setup: &Setup, node: usize) -> Option<()> {
        let node = &mut self.nodes[node];
        let task = node.task?;
        let is_done = node.completed_task == Some(task) && !setup.has_mutant(Mutant::NeverDone);
        if !task.write || is_done {
            return None;
        }

        if self.kong_value == task.revision {
            node.completed_task = Some(task);
        } else {
            node.pending_write = Some(PendingWrite {
                task,
                confirmed: setup.has_mutant(Mutant::Unconfirmed),
                lease_gap: false,
            });
        }
        Some(())
    }

    fn write(&mut self, setup: &Setup, node: usize) -> Option<()> {
        let pending_write = self.nodes[node].pending_write.take()?;
        // Another node may have taken over while this one had no lease, so it drops the write.
        let had_gap = pending_write.lease_gap && !setup.has_mutant(Mutant::GapIgnored);
        if !self.nodes[node].has_lease || had_gap {
            return Some(());
        }

        if self.changed_since_applied {
            self.violation = Some(Invariant::ForeignChangesStay);
        } else if self.has_newer_value_than(pending_write.task.revision) {
            self.violation = Some(Invariant::NewestStays);
        }
        self.kong_value = pending_write.task.revision;
        Some(())
    }

    fn can_assign(&self, setup: &Setup, node: usize) -> bool {
        // The leader waits until the former applier's lease has ended.
        let is_vacant = self.applier.is_none_or(|former| {
            former.node != node
                && (!self.nodes[former.node].has_lease || setup.has_mutant(Mutant::LeaseIgnored))
        });
        // The limit keeps the number of states finite. A revision takes up to two grants.
        let max_grants = 2 * setup.revisions + 2;
        self.revision > 0 && is_vacant && self.nodes[node].has_lease && self.grants < max_grants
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
            reports: [None; NODES],
            nodes: [Node {
                has_lease: true,
                ..Node::default()
            }; NODES],
            kong_value: 0,
            changed_since_applied: false,
            changed_since_set: false,
            foreign_changes_left: self.changes,
            silences_left: self.silences,
            restarts_left: self.restarts,
            violation: None,
        }]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        if world.violation.is_some() {
            return;
        }
        if world.revision < self.revisions {
            actions.push(Action::SetRevision);
        }
        if world.foreign_changes_left > 0 {
            actions.push(Action::ForeignChange);
        }
        actions.push(Action::MarkApplied);

        for node in 0..NODES {
            if world.can_assign(self, node) {
                actions.push(Action::Assign(node));
            }
            actions.extend([Action::DeliverSpec(node), Action::DeliverReport(node)]);
            if world.restarts_left > 0 {
                actions.push(Action::Restart(node));
            }
            match world.nodes[node].pending_write {
                Some(write) if write.confirmed => actions.push(Action::Write(node)),
                Some(_) => actions.push(Action::Confirm(node)),
                None if world.nodes[node].has_lease => actions.push(Action::Compare(node)),
                None => {}
            }
            if !world.nodes[node].has_lease {
                actions.push(Action::RenewLease(node));
            } else if world.silences_left > 0 {
                actions.push(Action::Silence(node));
            }
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut next = world.clone();
        next.apply_action(self, &action)?;
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("changes stay", |_, world: &World| {
                world.violation != Some(Invariant::ForeignChangesStay)
            }),
            Property::always("the newest stays", |_, world: &World| {
                world.violation != Some(Invariant::NewestStays)
            }),
            Property::always("applied is there", |_, world: &World| {
                world.violation != Some(Invariant::AppliedReachedKong)
            }),
            Property::sometimes(
                "the last revision is applied",
                |setup: &Self, world: &World| {
                    world.revision == setup.revisions
                        && world.applied
                        && world.kong_value == world.revision
                },
            ),
        ]
    }
}
