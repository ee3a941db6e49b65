//! Checks the invariants after every event. ARCHITECTURE.md defines them, and each check has the number of its
//! invariant.
//!
//! Checked here: I1, I2, I6 (through `state::invariants`), I7 to I10, I14 to I16, and the barriers B1 (as part of I2),
//! F2, B2 and B3. For I14, one plugin is listed by hand and must stay listed and loaded. `standing.rs` has the
//! invariants for nodes that are held, leave or return, and `churn.rs` those for ephemeral nodes.
//!
//! Not checked here: I4 is about consensus (`control-plane/tests/raft_cluster.rs`), I13 is in
//! `control-plane/core/tests/core`, I5 is about migrations, and I11 about edits of kong.conf
//! (`node-agent/conf-editor/tests/kong_conf.rs`, `tests/tests/e2e/crash_points.rs`). I3 and I12 are about hashes and incomplete
//! files; here files are always complete or absent, and Kong rejects a list with missing files.

use std::collections::{BTreeMap, BTreeSet};

use kctl_control_plane::state::ephemeral::EphemeralChange;
use kctl_control_plane::state::maintenance::NodeChange;
use kctl_control_plane::state::operation::{
    NodeStep, Operation, OperationKind, Phase, Step, StepKind, StepPhase, Verdict,
};
use kctl_control_plane::state::{ClusterState, Command, invariants};
use kctl_shared::name::{NodeId, PluginName};
use kctl_shared::operation_id::OperationId;
use kctl_shared::spec::ReleaseRef;

use super::agent::Fact;
use super::churn::Churn;
use super::control::group;
use super::machine::{FOREIGN, Machine};
use super::pods::is_pod;
use super::standing::Standing;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Law {
    pub name: &'static str,
    pub detail: String,
}

impl Law {
    pub fn new(name: &'static str, detail: String) -> Self {
        Self { name, detail }
    }
}

pub type Judged = Result<(), Law>;

pub fn hold(name: &'static str, holds: bool, detail: impl FnOnce() -> String) -> Judged {
    if holds {
        Ok(())
    } else {
        Err(Law::new(name, detail()))
    }
}

/// What was observed so far, in addition to the state of the world.
#[derive(Debug, Default)]
pub struct Ghost {
    recorded: BTreeSet<String>,
    saved: BTreeSet<String>,
    /// Entities that people deleted by hand.
    pub by_hand: BTreeSet<String>,
    /// Epoch and generation that each installation follows.
    fences: BTreeMap<String, (u64, u64)>,
    boots: BTreeMap<String, u64>,
    standing: Standing,
    pub churn: Churn,
    /// Counts events, to compare when a reload dropped a plugin and when a scan found no entity of it.
    moment: u64,
    dropped: BTreeMap<PluginName, u64>,
    found_none: BTreeMap<PluginName, u64>,
    /// Nodes with a known Admin API when the operation was requested. The order of its steps depends on them.
    pub admins: BTreeMap<OperationId, BTreeSet<NodeId>>,
}

pub struct Seen<'a> {
    pub truth: &'a ClusterState,
    pub machines: BTreeMap<&'a NodeId, &'a Machine>,
    pub entities: &'a BTreeMap<String, PluginName>,
}

impl Seen<'_> {
    fn latest(&self, plugin: &PluginName) -> Option<&Operation> {
        if let Some(live) = self.truth.operation_on(&group(), plugin) {
            return Some(live);
        }
        let ended = self
            .truth
            .ended
            .iter()
            .rev()
            .filter_map(|id| self.truth.operations.get(id));
        ended.into_iter().find(|o| &o.plugin == plugin)
    }
}

impl Ghost {
    pub fn fence(&mut self, node: &NodeId, nonce: &str, fence: (u64, u64)) -> Judged {
        let former = self
            .fences
            .insert(nonce.to_owned(), fence)
            .unwrap_or_default();
        hold("I8", former <= fence, || {
            format!("{node} went from generation {former:?} back to {fence:?}")
        })?;
        self.standing.follows(node, nonce, fence.1)
    }

    /// The state of this installation was replaced by an older one.
    pub fn forget(&mut self, nonce: &str) {
        self.fences.remove(nonce);
    }

    /// Checks a command that was accepted. `seen` has the state after it, and the nodes at that moment.
    pub fn accepted(&mut self, command: &Command, seen: &Seen<'_>) -> Judged {
        if let Some(violation) = invariants::check(seen.truth).first() {
            return Err(Law::new(
                "I6",
                format!("{}: {}", violation.law, violation.detail),
            ));
        }
        if let Some(newcomer) = self.standing.newcomer(command) {
            // The node joins at the current steps, whatever was known of a former node with its name.
            self.admins.values_mut().for_each(|nodes| {
                let _was = nodes.remove(newcomer);
            });
        }
        self.standing.accepted(command, seen)?;
        self.churn.accepted(command, seen)?;
        match command {
            Command::ChangeEphemeral {
                change: EphemeralChange::Arrive { agent, .. },
                ..
            } => {
                self.boots
                    .insert(agent.start.nonce.clone(), agent.start.boot);
            }
            Command::ChangeNode {
                change: NodeChange::Readmit { nonce, boot, .. },
                ..
            } => {
                self.boots.insert(nonce.clone(), *boot);
            }
            Command::RegisterNode {
                node, nonce, boot, ..
            } => {
                let former = self.boots.insert(nonce.clone(), *boot).unwrap_or_default();
                hold("I15", former <= *boot, || {
                    format!("{node}: start {boot} of its agent came after {former}")
                })?;
            }
            Command::RecordEntities { entities, .. } => {
                self.recorded.extend(entities.keys().cloned())
            }
            Command::Dispatch {
                operation, step, ..
            } => {
                let operation = &seen.truth.operations[operation];
                let before = &operation.steps[..*step];
                hold("I7", before.iter().all(Step::is_over), || {
                    format!(
                        "{} began step {step} before an earlier barrier was passed",
                        operation.id
                    )
                })?;
                hold("I7", operation.cursor == *step, || {
                    format!(
                        "{} began step {step}, which is not its current one",
                        operation.id
                    )
                })?;
                let kind = operation.steps[*step].kind;
                if matches!(kind, StepKind::Disable | StepKind::Purge) {
                    let done = |k| before.iter().rev().find(|s| s.kind == k).map(|s| s.phase);
                    let detached = done(StepKind::Detach) == Some(StepPhase::Done);
                    hold("I7", detached, || {
                        format!(
                            "{} began to {} before the plugin was detached",
                            operation.id,
                            kind.as_str()
                        )
                    })?;
                }
            }
            Command::AdvanceCursor {
                operation, from, ..
            } => {
                let operation = &seen.truth.operations[operation];
                let dropped = self.dropped.get(&operation.plugin);
                let scan = self.found_none.get(&operation.plugin);
                passed(operation, *from, dropped <= scan, seen)?
            }
            Command::Intervene { operation, .. } => {
                let operation = &seen.truth.operations[operation];
                let back = operation.kind == OperationKind::Remove
                    && operation.phase == Phase::RollingBack;
                hold("B2", !(back && operation.is_past_return()), || {
                    format!(
                        "{} rolls back although files are being deleted",
                        operation.id
                    )
                })?;
            }
            Command::ConcludeAttach {
                operation, refused, ..
            } => {
                let operation = &seen.truth.operations[operation];
                let told = |id: &&String| refused.contains_key(*id) || self.by_hand.contains(*id);
                let lost = operation
                    .entities
                    .keys()
                    .find(|id| !seen.entities.contains_key(*id) && !told(id));
                hold("I9", lost.is_none(), || {
                    format!("{} ended, but {lost:?} is missing", operation.id)
                })?;
            }
            Command::FinishOperation { operation, .. } => {
                finished(&seen.truth.operations[operation], seen)?
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks what an agent did to its node. `following` is the generation of the agent's spec.
    pub fn did(
        &mut self,
        node: &NodeId,
        nonce: &str,
        following: u64,
        fact: &Fact,
        seen: &Seen<'_>,
    ) -> Judged {
        let machine = seen.machines[node];
        self.standing.did(node, nonce, fact)?;
        // A pod follows the spec of its boot gate while its name still belongs to a former one.
        let is_member = seen.is_member(node, following) && !(is_pod(node) && machine.is_strange);
        self.moment += 1;
        match fact {
            Fact::FoundNone(plugin) => {
                self.found_none.insert(plugin.clone(), self.moment);
                Ok(())
            }
            Fact::EntitiesSaved { ids } => {
                self.saved.extend(ids.iter().cloned());
                Ok(())
            }
            Fact::EntityAttached { id, plugin } => {
                hold(
                    "I9",
                    self.recorded.contains(id) && self.saved.contains(id),
                    || format!("{node} re-created {id}, which no removal had recorded and saved"),
                )?;
                attached(plugin, seen)
            }
            Fact::EntityDeleted { id } => hold(
                "I9",
                self.recorded.contains(id) && self.saved.contains(id),
                || format!("{node} deleted {id}, which was not recorded and saved"),
            ),
            Fact::Conflict(message) => Err(Law::new("I8", format!("{node}: {message}"))),
            Fact::Deleted { plugin, placement } => {
                let needs =
                    |w: &super::machine::Workers| w.get(plugin) == Some(&Some(placement.clone()));
                let runs = needs(&machine.loaded) || machine.old.iter().any(needs);
                hold("I1", !runs, || {
                    format!("{node} deleted files of {plugin} that its workers need")
                })?;
                let rest = seen
                    .truth
                    .plugin(&group(), plugin)
                    .and_then(|p| p.operation.as_ref());
                let live = rest.and_then(|id| seen.truth.operations.get(id));
                let removed = |o: &&Operation| {
                    o.kind == OperationKind::Remove && o.release == placement.digest
                };
                if let Some(live) = live.filter(removed).filter(|_| is_member) {
                    let on = |m: &Machine| {
                        m.loaded
                            .get(plugin)
                            .is_some_and(|l| l.as_ref() == Some(placement))
                            || m.old.iter().any(needs)
                    };
                    // A node that was readmitted after the purge began runs the plugin until its turn comes.
                    let purge = live
                        .steps
                        .iter()
                        .filter(|s| s.kind == StepKind::Purge && !s.is_over());
                    let begun = purge
                        .flat_map(|s| s.nodes.values())
                        .filter_map(|n| n.grant)
                        .min();
                    // So does a pod that arrives after B2.
                    let b2 = live
                        .steps
                        .iter()
                        .rfind(|s| s.kind == StepKind::Disable)
                        .and_then(|s| s.finished_at);
                    let late = |n: &NodeId| {
                        let record = seen.truth.nodes.get(n);
                        record.is_some_and(|r| {
                            Some(r.since) > begun
                                || is_pod(n) && b2.is_some_and(|b2| b2 <= r.joined_at)
                        })
                    };
                    let known = seen
                        .machines
                        .iter()
                        .filter(|(n, m)| seen.is_known(n, m) && !late(n));
                    let other = known.into_iter().find(|(_, m)| on(m)).map(|(n, _)| *n);
                    hold("I1", other.is_none(), || {
                        format!("{node} deleted files of {plugin} while {other:?} runs it")
                    })?;
                    let back = live.phase == Phase::RollingBack;
                    hold("I1", !back, || {
                        format!("{node} deleted files of {plugin} although its removal was aborted")
                    })?;
                    hold("I1", live.is_past_return(), || {
                        format!("{node} deleted files of {plugin} before B2")
                    })?;
                }
                Ok(())
            }
            Fact::Reloaded {
                before,
                after,
                proven,
                asked,
            } => {
                let foreign = after.keys().any(|n| n.as_str() == FOREIGN);
                hold("I14", foreign, || {
                    format!("{node} lost the plugin that was listed by hand")
                })?;
                for (plugin, placement) in after {
                    let Some(placement) = placement else { continue };
                    let is = |r: &ReleaseRef| r.placement() == *placement;
                    let spec = asked.as_ref().and_then(|s| s.plugins.get(plugin));
                    let wanted = spec.is_some_and(|s| s.enabled.as_ref().is_some_and(is));
                    let was = proven.listed.get(plugin).is_some_and(is);
                    hold("I16", wanted || was, || {
                        format!("{node} runs a release of {plugin} that was not requested")
                    })?;
                }
                for plugin in after.keys().filter(|p| !before.contains_key(*p)) {
                    restored(node, plugin, &self.admins, seen)?;
                }
                for plugin in before
                    .keys()
                    .filter(|p| is_member && !after.contains_key(*p))
                {
                    if machine.admin {
                        self.dropped.insert(plugin.clone(), self.moment);
                    }
                    if proven.listed.contains_key(plugin)
                        && !self.standing.was_leaving(node, following)
                    {
                        dropped(node, plugin, following, &self.admins, seen)?;
                    }
                }
                Ok(())
            }
            Fact::RolledBack | Fact::Refused | Fact::Fetched(_) | Fact::BegunWhileHeld(_) => Ok(()),
        }
    }
}

/// Checks a reload after which a verified plugin is no longer loaded. `following` is the generation of the agent's
/// spec.
fn dropped(
    node: &NodeId,
    plugin: &PluginName,
    following: u64,
    admins: &BTreeMap<OperationId, BTreeSet<NodeId>>,
    seen: &Seen<'_>,
) -> Judged {
    let operation = seen.latest(plugin);
    let detached = |o: &Operation| {
        o.steps
            .iter()
            .any(|s| s.kind == StepKind::Detach && s.phase == StepPhase::Done)
    };
    // A new installation must prove again what its predecessor had proved. Until it gets that spec, it is in the state
    // from before the operation.
    let anew = |n: &NodeStep| n.grant.is_none_or(|g| g.index > following);
    let withdrawn =
        |s: &Step| s.kind == StepKind::Enable && s.nodes.get(node).is_some_and(|n| anew(n));
    let allowed = operation.is_none_or(|o| match o.kind {
        OperationKind::Remove => detached(o) && o.phase != Phase::Compensated,
        // A pod that was silent during the rollback follows when it returns.
        _ if o.phase == Phase::Aborted && is_pod(node) => true,
        _ => matches!(o.phase, Phase::RollingBack | Phase::Failed) || o.steps.iter().any(withdrawn),
    });
    hold("I2", allowed, || {
        format!("{node} dropped {plugin} before B1")
    })?;
    let Some(operation) = operation.filter(|o| o.kind == OperationKind::Remove) else {
        return Ok(());
    };
    if seen.machines[node].admin {
        return Ok(());
    }
    // A node whose Admin API became known later joins at the operation's current step.
    let late = admins.get(&operation.id).into_iter().flatten().find(|n| {
        seen.machines
            .get(n)
            .is_some_and(|m| seen.is_known(n, m) && m.loaded.contains_key(plugin))
    });
    hold("I2", late.is_none(), || {
        format!(
            "{node} dropped {plugin} before {late:?}, whose Admin API still accepts entities of it"
        )
    })
}

/// Nodes that the operation dispatched to disable or enable the plugin, and whose Kong runs without it.
fn lacking<'a>(operation: &Operation, seen: &'a Seen<'_>) -> impl Iterator<Item = &'a NodeId> {
    let kinds = [StepKind::Disable, StepKind::Enable];
    let touched = operation.touched(&kinds);
    let plugin = operation.plugin.clone();
    let lacks = move |m: &Machine| m.up && !m.loaded.contains_key(&plugin);
    // A node that is accepted after all steps that would wait for it gets the plugin while entities are restored.
    let late = move |n: &NodeId| {
        let entries = || {
            operation
                .steps
                .iter()
                .filter_map(|s| Some((s, s.nodes.get(n)?)))
        };
        let since = seen.truth.nodes.get(n).map(|record| record.since);
        since > entries().filter_map(|(_, entry)| entry.grant).max()
            && entries().all(|(s, _)| s.is_over())
    };
    let known = seen.machines.iter().filter(|(n, m)| seen.is_known(n, m));
    known
        .filter(move |(n, m)| touched.contains(**n) && lacks(m) && !late(n))
        .map(|(n, _)| *n)
}

/// Checks an entity that was re-created: every node must run the plugin, or it could accept no further change.
fn attached(plugin: &PluginName, seen: &Seen<'_>) -> Judged {
    let operation = seen.truth.operation_on(&group(), plugin);
    let frozen = operation.and_then(|o| lacking(o, seen).next());
    hold("I2", frozen.is_none(), || {
        format!("an entity of {plugin} was re-created, but {frozen:?} lacks the plugin")
    })
}

/// Checks a plugin that was loaded again. After an aborted removal, nodes with an Admin API get the plugin last,
/// because they accept entities of it.
fn restored(
    node: &NodeId,
    plugin: &PluginName,
    admins: &BTreeMap<OperationId, BTreeSet<NodeId>>,
    seen: &Seen<'_>,
) -> Judged {
    let Some(operation) = seen.truth.operation_on(&group(), plugin) else {
        return Ok(());
    };
    let known = admins.get(&operation.id).is_some_and(|a| a.contains(node));
    if operation.kind != OperationKind::Remove || operation.phase != Phase::RollingBack || !known {
        return Ok(());
    }
    let late = lacking(operation, seen).find(|n| !seen.machines[n].admin);
    hold("I2", late.is_none(), || {
        format!("{node} accepts entities of {plugin} again before {late:?} has it")
    })
}

/// Checks a barrier that was passed.
fn passed(operation: &Operation, from: usize, scanned: bool, seen: &Seen<'_>) -> Judged {
    let step = &operation.steps[from];
    if step.kind != StepKind::Disable {
        return Ok(());
    }
    let plugin = &operation.plugin;
    let runs = |node: &NodeId| {
        seen.machines
            .get(node)
            .is_some_and(|m| seen.is_known(node, m) && m.loaded.contains_key(plugin))
    };
    let verified = step
        .nodes
        .iter()
        .filter(|(_, s)| s.verdict == Some(Verdict::Verified));
    let lied = verified.map(|(n, _)| n).find(|n| runs(n));
    hold("I7", lied.is_none(), || {
        format!("the barrier was passed while {lied:?} runs {plugin}")
    })?;
    let next = operation.steps.get(from + 1);
    // The facts of a lost machine still count, even if a new machine with its name waits for approval.
    let is_admin = |n: &NodeId| {
        let facts = seen
            .truth
            .nodes
            .get(n)
            .is_some_and(|r| r.facts.has_admin_api);
        facts || seen.machines.get(n).is_some_and(|m| m.admin)
    };
    let admin = |s: &Step| s.nodes.keys().any(is_admin);
    let purges = next.is_some_and(|s| s.kind == StepKind::Purge);
    // A wave whose pods have all gone drops nothing.
    let drops = |s: &Step| {
        s.kind == StepKind::Disable && !(s.nodes.is_empty() && operation.churn.is_some())
    };
    if purges || next.is_some_and(|n| drops(n) && !admin(n)) {
        let law = if purges { "B2" } else { "F2" };
        hold(law, scanned, || {
            format!("no scan since the last Admin API dropped {plugin}")
        })?;
        let id = seen
            .entities
            .iter()
            .find(|(_, p)| *p == plugin)
            .map(|(id, _)| id);
        hold(law, id.is_none(), || {
            format!("{id:?} refers to {plugin}, which some nodes no longer have")
        })?;
    }
    if purges {
        let old = seen.machines.iter().find(|(node, m)| {
            seen.is_known(node, m)
                && operation.nodes().contains(**node)
                && m.old.iter().any(|w| w.contains_key(plugin))
        });
        hold("B2", old.is_none(), || {
            format!("old workers run {plugin} on {:?}", old.map(|o| o.0))
        })?;
    }
    Ok(())
}

/// Checks an operation that ended: after a removal no node has anything of the plugin, not even one that joined late.
fn finished(operation: &Operation, seen: &Seen<'_>) -> Judged {
    let plugin = &operation.plugin;
    if operation.kind != OperationKind::Remove || operation.phase != Phase::Succeeded {
        return Ok(());
    }
    let has = |m: &Machine| m.runs(plugin) || m.stored.contains_key(plugin);
    let left = seen
        .machines
        .iter()
        .find(|(node, m)| seen.is_known(node, m) && has(m));
    hold("B3", left.is_none(), || {
        format!(
            "{} ended and {:?} still has {plugin}",
            operation.id,
            left.map(|(node, _)| node)
        )
    })
}
