//! The leader in the model of ephemeral nodes: its replicated state, and its versions of the
//! product's `apply`, `node_spec`, `plan` and `arrival`.
//!
//! Different pods may use one node name over time. Each *arrival* under a name gets a number, so
//! that a late decision about a former pod cannot affect its successor. A node that the leader does
//! not hear is first excused as *silent*, and then forgotten. A *leftover* is a plugin that a node
//! may have although its group does not.
//!
//! An operation *dispatches* a node by changing its desired state (its *spec*), and *settles* it
//! once its report shows that state.
//!
//! A [`Mask`] is a bit set of nodes. `has_mutant` is true only in a test that plants that bug.

use super::{Mutant, Setup};
use crate::cluster::Kind;
use crate::mask::{
    EMPTY, Mask, NODES, has, insert, lowest, nodes, nodes_where, overlaps, remove, without,
};

/// An operation changes one node in its first wave, and all others in its second.
pub const WAVES: usize = 2;
pub const CANARY_WAVE: usize = 0;
pub const LAST_WAVE: usize = 1;

/// Identifies a run of an agent: which pod, and which start of its container. Later runs under a
/// name compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Start {
    pub installation: u8,
    pub boot: u8,
}

/// Identifies the spec that a report answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Grant {
    arrival: u8,
    /// The operation that has dispatched the node since its arrival, or [`NO_OPERATION`].
    operation: u8,
}

const NO_OPERATION: u8 = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Spec {
    pub grant: Grant,
    /// `None` if the spec does not name the plugin, which then stays as it is.
    pub wants_plugin: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Report {
    pub grant: Grant,
    pub has_plugin: bool,
}

/// A registered node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    pub start: Start,
    /// The number of the node's arrival under this name.
    pub arrival: u8,
    pub silent: bool,
    pub leftover: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Wave {
    /// Nodes without a verdict.
    pub open: Mask,
    pub verified: Mask,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Operation {
    pub id: u8,
    pub kind: Kind,
    pub waves: [Wave; WAVES],
    /// The index of the current wave.
    pub cursor: usize,
    /// Nodes that arrived after the operation began.
    pub arrived: Mask,
    /// Nodes that were dispatched since they arrived.
    pub dispatched: Mask,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cluster {
    pub records: [Option<Record>; NODES],
    /// Whether the group has the plugin, as of the last operation that ended.
    pub installed: bool,
    pub operation: Option<Operation>,
    /// The silent nodes that the last operation did not reach, as listed in its result.
    pub missed_nodes: Mask,
    /// The arrivals under each name, and the operations so far. The product uses log indices.
    arrivals: [u8; NODES],
    operations: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// A new or returning node joins.
    Arrive {
        node: usize,
        start: Start,
        has_plugin: bool,
    },
    /// The agent of a known node connects again.
    Register {
        node: usize,
        start: Start,
    },
    /// Marks a node as silent, so that operations do not wait for it.
    Excuse {
        node: usize,
        start: Start,
    },
    Forget {
        node: usize,
        start: Start,
    },
    /// The node has reported that its leftover is gone.
    ForgetLeftover {
        node: usize,
        arrival: u8,
    },
    Begin(Kind),
    Dispatch {
        id: u8,
        wave: usize,
        node: usize,
    },
    /// Records that a node has completed its wave.
    Settle {
        id: u8,
        wave: usize,
        node: usize,
        arrival: u8,
    },
    Advance {
        id: u8,
        wave: usize,
    },
    Finish {
        id: u8,
    },
}

impl Cluster {
    pub fn new(installed: bool) -> Self {
        Self {
            records: [None; NODES],
            installed,
            operation: None,
            missed_nodes: EMPTY,
            arrivals: [0; NODES],
            operations: 0,
        }
    }

    /// Registered nodes that are not silent.
    pub fn present(&self) -> Mask {
        nodes_where(|node| self.records[node].is_some_and(|record| !record.silent))
    }

    pub fn silent(&self) -> Mask {
        nodes_where(|node| self.records[node].is_some_and(|record| record.silent))
    }

    fn has_leftover(&self, node: usize) -> bool {
        self.records[node].is_some_and(|record| record.leftover)
    }

    fn running_removal(&self) -> Option<Operation> {
        self.operation
            .filter(|operation| operation.kind == Kind::Remove)
    }

    fn grant(&self, node: usize, operation: u8) -> Grant {
        Grant {
            arrival: self.arrivals[node],
            operation,
        }
    }

    /// What the node should have: the operation's result if it is dispatched, or else the group's
    /// state.
    pub fn spec(&self, node: usize) -> Spec {
        if let Some(operation) = self.operation
            && has(operation.dispatched, node)
        {
            return Spec {
                grant: self.grant(node, operation.id),
                wants_plugin: Some(operation.kind == Kind::Install),
            };
        }

        // The plugin counts as installed until its removal ends, but a new node must not get it.
        let arrived_during_removal = self
            .running_removal()
            .is_some_and(|removal| has(removal.arrived, node));
        let wants_plugin = if self.installed && !arrived_during_removal {
            Some(true)
        } else if self.has_leftover(node) {
            Some(false)
        } else {
            None
        };
        Spec {
            grant: self.grant(node, NO_OPERATION),
            wants_plugin,
        }
    }

    /// Whether nothing would remove the plugin from the node, although the group does not want it
    /// there.
    fn would_keep_unwanted(&self, node: usize) -> bool {
        let is_in_removal = self.running_removal().is_some_and(|removal| {
            removal.waves[removal.cursor..]
                .iter()
                .any(|wave| has(wave.open | wave.verified, node))
        });
        self.spec(node).wants_plugin.is_none() && !is_in_removal
    }

    /// The command for an agent that connects.
    pub fn command_for_hello(
        &self,
        setup: &Setup,
        node: usize,
        start: Start,
        has_plugin: bool,
    ) -> Command {
        let is_known = self.records[node].is_some_and(|record| {
            record.start.installation == start.installation && !record.silent
        });
        let has_unwanted_plugin = has_plugin
            && self.would_keep_unwanted(node)
            && !setup.has_mutant(Mutant::KnownKeepsRemoved);
        // Only an arrival records a leftover, so a known node with an unwanted plugin arrives anew.
        if is_known && !has_unwanted_plugin {
            Command::Register { node, start }
        } else {
            Command::Arrive {
                node,
                start,
                has_plugin,
            }
        }
    }

    /// The next command about a node that the leader does not hear.
    pub fn command_for_silence(&self, node: usize) -> Option<Command> {
        let Record { start, silent, .. } = self.records[node]?;
        Some(if silent {
            Command::Forget { node, start }
        } else {
            Command::Excuse { node, start }
        })
    }

    /// The commands that the leader can propose now.
    pub fn plan(&self, setup: &Setup, reports: &[Option<Report>; NODES]) -> Vec<Command> {
        let mut commands = Vec::new();
        for (node, report) in reports.iter().enumerate() {
            let clean_report = Report {
                grant: self.grant(node, NO_OPERATION),
                has_plugin: false,
            };
            if self.has_leftover(node) && *report == Some(clean_report) {
                commands.push(Command::ForgetLeftover {
                    node,
                    arrival: self.arrivals[node],
                });
            }
        }
        commands.extend(self.plan_operation(setup, reports));
        commands
    }

    /// The next command for the running operation: a verdict, a dispatch, the next wave, or its
    /// end.
    fn plan_operation(&self, setup: &Setup, reports: &[Option<Report>; NODES]) -> Option<Command> {
        let operation = self.operation?;
        let id = operation.id;
        let wave = operation.cursor;
        let Some(&Wave { open, .. }) = operation.waves.get(wave) else {
            return Some(Command::Finish { id });
        };

        for node in nodes(open & operation.dispatched) {
            let proof = Report {
                grant: self.grant(node, id),
                has_plugin: operation.kind == Kind::Install,
            };
            if reports[node] == Some(proof) {
                return Some(Command::Settle {
                    id,
                    wave,
                    node,
                    arrival: self.arrivals[node],
                });
            }
        }
        if let Some(node) = nodes(without(open, operation.dispatched)).next() {
            return Some(Command::Dispatch { id, wave, node });
        }
        if open == EMPTY && !self.lacks_proof(setup) {
            return Some(Command::Advance { id, wave });
        }
        None
    }

    /// Applies a committed command; `None` if it is rejected.
    pub fn apply(&mut self, setup: &Setup, command: Command) -> Option<()> {
        match command {
            Command::Arrive {
                node,
                start,
                has_plugin,
            } => self.arrive(setup, node, start, has_plugin),
            Command::Register { node, start } => self.records[node].as_mut()?.start = start,
            Command::Excuse { node, start } => {
                let record = self.leave_waves_if_same_run(setup, node, start)?;
                self.records[node] = Some(Record {
                    silent: true,
                    ..record
                });
            }
            Command::Forget { node, start } => {
                self.leave_waves_if_same_run(setup, node, start)?;
                self.records[node] = None;
            }
            Command::ForgetLeftover { node, arrival } => {
                let record = self.records[node].as_mut()?;
                guard(record.arrival == arrival || setup.has_mutant(Mutant::FormerLeftoverCounts))?;
                record.leftover = false;
            }
            Command::Begin(kind) => self.begin(kind),
            Command::Dispatch { id, wave, node } => {
                let operation = self.operation_at(id, wave)?;
                guard(has(operation.waves[wave].open, node))?;
                insert(&mut operation.dispatched, node);
            }
            Command::Settle {
                id,
                wave,
                node,
                arrival,
            } => {
                guard(
                    self.arrivals[node] == arrival || setup.has_mutant(Mutant::FormerVerdictCounts),
                )?;
                let operation = self.operation_at(id, wave)?;
                guard(has(operation.waves[wave].open & operation.dispatched, node))?;
                remove(&mut operation.waves[wave].open, node);
                insert(&mut operation.waves[wave].verified, node);
            }
            Command::Advance { id, wave } => {
                guard(!self.lacks_proof(setup))?;
                let operation = self.operation_at(id, wave)?;
                guard(operation.waves[wave].open == EMPTY)?;
                operation.cursor += 1;
            }
            Command::Finish { id } => self.finish(setup, id)?,
        }
        self.replace_lost_canary(setup);
        Some(())
    }

    /// Starts an operation on the present nodes. The lowest one is the canary.
    fn begin(&mut self, kind: Kind) {
        let canary = lowest(self.present());
        let others = without(self.present(), canary);
        let id = self.operations + 1;
        self.operation = Some(Operation {
            id,
            kind,
            waves: [canary, others].map(|open| Wave {
                open,
                verified: EMPTY,
            }),
            cursor: CANARY_WAVE,
            arrived: EMPTY,
            dispatched: EMPTY,
        });
        self.operations = id;
        self.missed_nodes = EMPTY;
    }

    /// The operation, if it is still running and at this wave.
    fn operation_at(&mut self, id: u8, wave: usize) -> Option<&mut Operation> {
        self.operation
            .as_mut()
            .filter(|operation| operation.id == id && operation.cursor == wave)
    }

    /// Replaces the record under this name, and adds the node to the operation's last wave.
    fn arrive(&mut self, setup: &Setup, node: usize, start: Start, has_plugin: bool) {
        self.leave_waves(setup, node);
        self.arrivals[node] += 1;
        let record = Record {
            start,
            arrival: self.arrivals[node],
            silent: false,
            leftover: false,
        };
        self.records[node] = Some(record);

        if let Some(operation) = &mut self.operation {
            insert(&mut operation.arrived, node);
            remove(&mut operation.dispatched, node);
            // Proofs in waves that are over are those of a former node.
            for wave in &mut operation.waves[..operation.cursor] {
                remove(&mut wave.verified, node);
            }
            if operation.cursor < WAVES && !setup.has_mutant(Mutant::ArrivalSkipsOperation) {
                insert(&mut operation.waves[LAST_WAVE].open, node);
            }
        }

        // This comes last, because it depends on the new record and waves.
        let leftover = has_plugin
            && self.would_keep_unwanted(node)
            && !setup.has_mutant(Mutant::ReturnerKeepsRemoved);
        self.records[node] = Some(Record { leftover, ..record });
    }

    /// Takes the node out of the remaining waves, and returns its record. Returns `None`, which
    /// rejects the command, if its agent has restarted or was replaced since `start`.
    fn leave_waves_if_same_run(
        &mut self,
        setup: &Setup,
        node: usize,
        start: Start,
    ) -> Option<Record> {
        let record = self.records[node]?;
        let is_same_run =
            record.start.installation == start.installation && record.start.boot <= start.boot;
        guard(is_same_run || setup.has_mutant(Mutant::StaleGoodbyeCounts))?;
        self.leave_waves(setup, node);
        Some(record)
    }

    /// Removes the node from the current wave and from those after it.
    fn leave_waves(&mut self, setup: &Setup, node: usize) {
        if setup.has_mutant(Mutant::GoneNodeStays) {
            return;
        }
        let Some(operation) = &mut self.operation else {
            return;
        };
        for wave in &mut operation.waves[operation.cursor..] {
            remove(&mut wave.open, node);
            remove(&mut wave.verified, node);
        }
    }

    /// Whether the current wave of an install has lost all its nodes.
    fn has_empty_install_wave(&self, setup: &Setup) -> bool {
        let Some(operation) = self.operation else {
            return false;
        };
        let Some(wave) = operation.waves.get(operation.cursor) else {
            return false;
        };
        let is_empty = wave.open == EMPTY && wave.verified == EMPTY;
        operation.kind == Kind::Install && is_empty && !setup.has_mutant(Mutant::EmptyWavePasses)
    }

    /// Nodes that were verified in the operation since they arrived.
    fn verified(&self) -> Mask {
        self.operation.map_or(EMPTY, |operation| {
            operation.waves[CANARY_WAVE].verified | operation.waves[LAST_WAVE].verified
        })
    }

    /// Whether an install must wait, because no node that is present has proved the release.
    fn lacks_proof(&self, setup: &Setup) -> bool {
        self.has_empty_install_wave(setup) && !overlaps(self.verified(), self.present())
    }

    /// Moves a node from the last wave into the first, if the only node of that wave has gone.
    fn replace_lost_canary(&mut self, setup: &Setup) {
        if !self.has_empty_install_wave(setup) || setup.has_mutant(Mutant::NoRefill) {
            return;
        }
        if let Some(operation) = &mut self.operation
            && operation.cursor == CANARY_WAVE
        {
            let [first, last] = &mut operation.waves;
            first.open = lowest(last.open);
            last.open = without(last.open, first.open);
        }
    }

    /// Ends the operation once its cursor is past the last wave; `None` if the command is rejected.
    fn finish(&mut self, setup: &Setup, id: u8) -> Option<()> {
        let kind = self.operation_at(id, WAVES)?.kind;
        if !setup.has_mutant(Mutant::SilentNodeUnnamed) {
            self.missed_nodes = without(self.silent(), self.verified());
        }
        self.installed = kind == Kind::Install;
        self.operation = None;
        // An install supersedes leftovers. A removal leaves them on silent nodes.
        for record in self.records.iter_mut().flatten() {
            record.leftover = kind == Kind::Remove && (record.leftover || record.silent);
        }
        Some(())
    }
}

/// Rejects a command unless the condition holds.
fn guard(holds: bool) -> Option<()> {
    holds.then_some(())
}
