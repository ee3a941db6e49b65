//! The replicated state of the model of ephemeral nodes, and the decisions on it: `apply`, `node_spec`, `plan` and `arrival`.

use super::{Mutant, Setup};
use crate::cluster::Kind;
use crate::mask::{Mask, NODES, bit, has, lowest, nodes};

/// One start of one installation. Under each name, later ones are greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Start {
    pub installation: u8,
    pub boot: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Spec {
    /// The arrival, and the operation that has dispatched the node since; 0 if none has.
    pub grant: (u8, u8),
    /// `None` if the spec does not name the plugin, which then stays as it is.
    pub wants: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Report {
    pub grant: (u8, u8),
    pub has_plugin: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Record {
    pub start: Start,
    /// Counts the arrivals under this name.
    pub since: u8,
    pub silent: bool,
    pub leftover: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Wave {
    pub open: Mask,
    pub verified: Mask,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Operation {
    pub id: u8,
    pub kind: Kind,
    pub waves: [Wave; 2],
    pub cursor: usize,
    /// Nodes that arrived after it began, and nodes that were dispatched since they arrived.
    pub arrived: Mask,
    pub dispatched: Mask,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cluster {
    pub records: [Option<Record>; NODES],
    pub installed: bool,
    pub operation: Option<Operation>,
    /// The silent nodes that the last operation has named.
    pub named: Mask,
    /// Both stand for the log index.
    arrivals: [u8; NODES],
    operations: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    Arrive {
        node: usize,
        start: Start,
        has_plugin: bool,
    },
    Register {
        node: usize,
        start: Start,
    },
    Excuse {
        node: usize,
        start: Start,
    },
    Forget {
        node: usize,
        start: Start,
    },
    ForgetLeftover {
        node: usize,
        since: u8,
    },
    Begin(Kind),
    Dispatch {
        id: u8,
        wave: usize,
        node: usize,
    },
    Settle {
        id: u8,
        wave: usize,
        node: usize,
        since: u8,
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
            named: 0,
            arrivals: [0; NODES],
            operations: 0,
        }
    }

    fn those(&self, silent: bool) -> Mask {
        (0..NODES)
            .filter(|n| self.records[*n].is_some_and(|record| record.silent == silent))
            .map(bit)
            .sum()
    }

    pub fn present(&self) -> Mask {
        self.those(false)
    }

    pub fn silent(&self) -> Mask {
        self.those(true)
    }

    pub fn spec(&self, node: usize) -> Spec {
        let since = self.arrivals[node];
        if let Some(operation) = self.operation.filter(|o| has(o.dispatched, node)) {
            return Spec {
                grant: (since, operation.id),
                wants: Some(operation.kind == Kind::Install),
            };
        }
        let comes_late = self
            .operation
            .is_some_and(|o| o.kind == Kind::Remove && has(o.arrived, node));
        let leftover = self.records[node]
            .filter(|record| record.leftover)
            .map(|_| false);
        Spec {
            grant: (since, 0),
            wants: (self.installed && !comes_late).then_some(true).or(leftover),
        }
    }

    /// Whether nothing would remove the plugin from the node, although the group does not want it there.
    fn would_stray(&self, node: usize) -> bool {
        let names = |o: Operation| {
            o.waves[o.cursor..]
                .iter()
                .any(|wave| has(wave.open | wave.verified, node))
        };
        self.spec(node).wants.is_none()
            && !self
                .operation
                .is_some_and(|o| o.kind == Kind::Remove && names(o))
    }

    /// The command for an agent that connects.
    pub fn arrival(&self, setup: &Setup, node: usize, start: Start, has_plugin: bool) -> Command {
        let is_known = self.records[node]
            .is_some_and(|r| r.start.installation == start.installation && !r.silent);
        let strays = has_plugin && self.would_stray(node) && !setup.is(Mutant::KnownKeepsRemoved);
        if is_known && !strays {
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
    pub fn expire(&self, node: usize) -> Option<Command> {
        let Record { start, silent, .. } = self.records[node]?;
        Some(if silent {
            Command::Forget { node, start }
        } else {
            Command::Excuse { node, start }
        })
    }

    pub fn plan(&self, setup: &Setup, reports: &[Option<Report>; NODES]) -> Vec<Command> {
        let answers = |node: usize, grant: u8, has_plugin: bool| {
            reports[node]
                == Some(Report {
                    grant: (self.arrivals[node], grant),
                    has_plugin,
                })
        };
        let is_rid = |node: &usize| {
            self.records[*node].is_some_and(|r| r.leftover) && answers(*node, 0, false)
        };
        let rid = (0..NODES)
            .filter(is_rid)
            .map(|node| Command::ForgetLeftover {
                node,
                since: self.arrivals[node],
            });

        let next = self.operation.and_then(
            |Operation {
                 id,
                 kind,
                 waves,
                 cursor: wave,
                 dispatched,
                 ..
             }| {
                let Some(Wave { open, .. }) = waves.get(wave).copied() else {
                    return Some(Command::Finish { id });
                };
                if let Some(node) =
                    nodes(open & dispatched).find(|node| answers(*node, id, kind == Kind::Install))
                {
                    return Some(Command::Settle {
                        id,
                        wave,
                        node,
                        since: self.arrivals[node],
                    });
                }
                let passes = (open == 0 && !self.lacks_nodes(setup))
                    .then_some(Command::Advance { id, wave });
                nodes(open & !dispatched)
                    .next()
                    .map(|node| Command::Dispatch { id, wave, node })
                    .or(passes)
            },
        );
        rid.chain(next).collect()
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
                let record = self.depart(setup, node, start)?;
                self.records[node] = Some(Record {
                    silent: true,
                    ..record
                });
            }
            Command::Forget { node, start } => {
                self.depart(setup, node, start)?;
                self.records[node] = None;
            }
            Command::ForgetLeftover { node, since } => {
                let is_meant =
                    |r: &&mut Record| r.since == since || setup.is(Mutant::FormerLeftoverCounts);
                self.records[node].as_mut().filter(is_meant)?.leftover = false;
            }
            Command::Begin(kind) => {
                let all = self.present();
                let id = self.operations + 1;
                let waves =
                    [lowest(all), all & !lowest(all)].map(|open| Wave { open, verified: 0 });
                self.operation = Some(Operation {
                    id,
                    kind,
                    waves,
                    cursor: 0,
                    arrived: 0,
                    dispatched: 0,
                });
                (self.operations, self.named) = (id, 0);
            }
            Command::Dispatch { id, wave, node } => {
                self.at(id, wave)
                    .filter(|o| has(o.waves[wave].open, node))?
                    .dispatched |= bit(node);
            }
            Command::Settle {
                id,
                wave,
                node,
                since,
            } => {
                let is_meant =
                    self.arrivals[node] == since || setup.is(Mutant::FormerVerdictCounts);
                let operation = self
                    .at(id, wave)
                    .filter(|o| is_meant && has(o.waves[wave].open & o.dispatched, node))?;
                operation.waves[wave].open &= !bit(node);
                operation.waves[wave].verified |= bit(node);
            }
            Command::Advance { id, wave } => {
                let lacks_nodes = self.lacks_nodes(setup);
                self.at(id, wave)
                    .filter(|o| o.waves[wave].open == 0 && !lacks_nodes)?
                    .cursor += 1;
            }
            Command::Finish { id } => self.finish(setup, id)?,
        }
        self.refill(setup);
        Some(())
    }

    fn at(&mut self, id: u8, wave: usize) -> Option<&mut Operation> {
        self.operation
            .as_mut()
            .filter(|operation| operation.id == id && operation.cursor == wave)
    }

    fn arrive(&mut self, setup: &Setup, node: usize, start: Start, has_plugin: bool) {
        self.leave_waves(setup, node);
        self.arrivals[node] += 1;
        let record = Record {
            start,
            since: self.arrivals[node],
            silent: false,
            leftover: false,
        };
        self.records[node] = Some(record);

        if let Some(operation) = &mut self.operation {
            operation.arrived |= bit(node);
            operation.dispatched &= !bit(node);
            // Proofs in waves that are over are those of a former node.
            operation.waves[..operation.cursor]
                .iter_mut()
                .for_each(|wave| wave.verified &= !bit(node));
            if operation.cursor < 2 && !setup.is(Mutant::ArrivalSkipsOperation) {
                operation.waves[1].open |= bit(node);
            }
        }
        let leftover =
            has_plugin && self.would_stray(node) && !setup.is(Mutant::ReturnerKeepsRemoved);
        self.records[node] = Some(Record { leftover, ..record });
    }

    /// Takes the node out of the operation, unless its agent has started again or was replaced.
    fn depart(&mut self, setup: &Setup, node: usize, start: Start) -> Option<Record> {
        let is_same =
            |r: &Record| r.start.installation == start.installation && r.start.boot <= start.boot;
        let record =
            self.records[node].filter(|r| is_same(r) || setup.is(Mutant::StaleGoodbyeCounts))?;
        self.leave_waves(setup, node);
        Some(record)
    }

    fn leave_waves(&mut self, setup: &Setup, node: usize) {
        let Some(operation) = self
            .operation
            .as_mut()
            .filter(|_| !setup.is(Mutant::GoneNodeStays))
        else {
            return;
        };
        for wave in &mut operation.waves[operation.cursor..] {
            *wave = Wave {
                open: wave.open & !bit(node),
                verified: wave.verified & !bit(node),
            };
        }
    }

    fn has_empty_wave(&self, setup: &Setup) -> bool {
        let is_empty = |o: Operation| {
            o.kind == Kind::Install && o.waves.get(o.cursor) == Some(&Wave::default())
        };
        self.operation.is_some_and(is_empty) && !setup.is(Mutant::EmptyWavePasses)
    }

    /// Nodes that were verified in the operation since they arrived.
    fn verified(&self) -> Mask {
        self.operation
            .map_or(0, |o| o.waves[0].verified | o.waves[1].verified)
    }

    fn lacks_nodes(&self, setup: &Setup) -> bool {
        self.has_empty_wave(setup) && self.verified() & self.present() == 0
    }

    fn refill(&mut self, setup: &Setup) {
        let refills = self.has_empty_wave(setup) && !setup.is(Mutant::NoRefill);
        if let Some(Operation {
            waves: [first, last],
            cursor: 0,
            ..
        }) = self.operation.as_mut().filter(|_| refills)
        {
            first.open = lowest(last.open);
            last.open &= !first.open;
        }
    }

    fn finish(&mut self, setup: &Setup, id: u8) -> Option<()> {
        let kind = self.at(id, 2)?.kind;
        if !setup.is(Mutant::SilentNodeUnnamed) {
            self.named = self.silent() & !self.verified();
        }
        (self.installed, self.operation) = (kind == Kind::Install, None);
        // An install supersedes leftovers. A removal leaves them on silent nodes.
        for record in self.records.iter_mut().flatten() {
            record.leftover = kind == Kind::Remove && (record.leftover || record.silent);
        }
        Some(())
    }
}
