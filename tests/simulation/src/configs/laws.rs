//! Checks all invariants but C6 of [`super`] on each write of an agent and each revision.
//!
//! The checks share no logic with the planner. They know only Kong's rows, and the fields that each
//! plan has shown to its user. A revision is *open* until the leader concludes it or a later one.
//!
//! Kong cannot compare and write in one step. So a write is judged by the row that the agent has
//! read last: an edit in the *gap* between that read and the write may be lost, or be undone with
//! the write.

use std::collections::{BTreeMap, BTreeSet};

use kctl_kong_config::compare::{Action, EntityChange, FieldChange};
use kctl_protocol::codes::Code;
use kctl_protocol::configs::ConfigTask;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::NodeId;
use kctl_protocol::spec::{Failure, Grant};
use kctl_state::state::configs::{Configs, is_outdated, is_suspended};
use kctl_state::state::model::Group;
use kctl_state::state::{ClusterState, Command};
use serde_json::Value;

use super::ConfigStore;
use super::kong::{
    ENABLED, FIELDS, Kong, MINUTES, PIN, Place, Row, SECRET, WINDOW, convert_minutes, meaning_of,
};
use super::leader::Plan;
use crate::control::group;
use crate::invariants::{CheckResult, require};
use crate::world::World;

/// A write that an agent has made to Kong.
#[derive(Debug)]
pub struct Write {
    pub(super) id: String,
    /// The row when the agent read it last.
    pub(super) seen: Option<Row>,
    /// The row that the write has replaced. It differs from `seen` after an edit in the gap.
    pub(super) replaced: Option<Row>,
    /// `None` for a deletion.
    pub(super) written: Option<Row>,
    pub(super) task: ConfigTask,
    /// Whether the leader has confirmed the task at the start of the round.
    pub(super) is_confirmed: bool,
    pub(super) outcome: Outcome,
}

/// What the agent has concluded from Kong's answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    AsSent,
    /// Kong has stored other values, which the agent will give to the leader.
    Rewritten,
    /// The write has failed, because Kong has changed a former value.
    Damaged,
}

/// One line of a plan, with the [meanings](meaning_of) of its values. `None` means that the row does not exist.
#[derive(Clone, Debug)]
pub struct ShownField {
    pub id: String,
    pub place: Place,
    pub field: &'static str,
    old: Option<Value>,
    new: Option<Value>,
}

/// Lists what `changes` tell a user. A creation or deletion covers all fields, and shows those that
/// differ from their defaults.
pub fn list_shown_fields(changes: &[EntityChange]) -> Vec<ShownField> {
    let mut changes = Vec::from_iter(changes);
    // A row is deleted before its id is used again.
    changes.sort_by_key(|change| change.action);
    let mut shown = Vec::new();
    for change in changes {
        let place = Place::of_scope(&change.plugin, &change.names);
        let defaults = Row::with_defaults(place).values;
        for field in FIELDS {
            let default = &defaults[field];
            let line = change.fields.iter().find(|line| line.path == field);
            let minutes = change.fields.iter().find(|line| line.path == MINUTES);
            // The old name stands for the window on the side of the plan that has it.
            let read = |side: fn(&FieldChange) -> &Value| match minutes.map(side) {
                Some(minutes) if field == WINDOW && !minutes.is_null() => convert_minutes(minutes),
                _ => meaning_of(field, line.map_or(default, side)),
            };
            let is_shown = line.is_some() || (field == WINDOW && minutes.is_some());
            if !is_shown && change.action == Action::Update {
                continue;
            }
            let old = read(|line| &line.old);
            let new = read(|line| &line.new);
            shown.push(ShownField {
                id: change.id.clone(),
                place,
                field,
                old: (change.action != Action::Create).then_some(old),
                new: (change.action != Action::Delete).then_some(new),
            });
        }
    }
    shown
}

/// The value that the open revisions give to a field.
#[derive(Debug)]
struct Promise {
    shown: ShownField,
    /// The revision that showed it last.
    revision: u32,
    /// Kong has had the value, and another writer has replaced it.
    is_superseded: bool,
}

#[derive(Debug)]
struct Revision {
    set: Digest,
    /// The oldest revision that was open when this one was set.
    first_open: u32,
}

/// The history that the checks need.
#[derive(Debug, Default)]
pub struct Laws {
    /// All revisions, by number.
    revisions: BTreeMap<u32, Revision>,
    /// The newest revision that the leader has concluded.
    concluded: u32,
    /// By id and field.
    promises: BTreeMap<(String, &'static str), Promise>,
    /// The newest write: its grant and its node.
    last_write: Option<(Grant, NodeId)>,
    /// The rows that others changed after a revision was applied, with that revision's number.
    drift_since_applied: BTreeMap<String, u32>,
    /// Kong's version after the last write that no plan has shown: another writer's, or a repair.
    disturbed_at: BTreeMap<Place, u64>,
    /// By Kong's version: the writes whose result the leader lacks. It never gets that of an agent
    /// that dies in between.
    unrecorded: BTreeMap<u64, Place>,
    /// The same for all writes with a result.
    rewritten: BTreeMap<u64, Place>,
    /// The places where kctl has taken an edit in the gap for a part of Kong's answer.
    pub(super) misattributed: BTreeSet<Place>,
    /// The fields that a revision has edited while an earlier one with an edit of them was open.
    /// Kong may never have translated the earlier value.
    pub(super) overtaken: BTreeSet<(Place, &'static str)>,
    /// By the digest of an amended set: the versions of the writes whose results it has.
    amendments: BTreeMap<Digest, Vec<u64>>,
    /// By Kong's version: the id of a row and the hash that kctl has written into it from a pin.
    own_hashes: BTreeMap<u64, (String, Value)>,
}

fn value_of(row: Option<&Row>, field: &str) -> Option<Value> {
    row.map(|row| meaning_of(field, &row.values[field]))
}

impl Laws {
    /// Notes a write without a revision, before `kong` gets it.
    pub fn note_outside_write(
        &mut self,
        kong: &Kong,
        id: &str,
        new: Option<&Row>,
        configs: Option<&Configs>,
    ) {
        let old = kong.rows.get(id);
        let place = new.or(old).unwrap().place;
        self.disturbed_at.insert(place, kong.version + 1);
        for field in FIELDS {
            if let Some(promise) = self.promises.get_mut(&(id.to_owned(), field)) {
                let promised = &promise.shown.new;
                promise.is_superseded |=
                    value_of(old, field) == *promised && value_of(new, field) != *promised;
            }
        }
        if let Some(newest) = configs.and_then(Configs::newest)
            && newest.applied.is_some()
        {
            self.drift_since_applied
                .insert(id.to_owned(), newest.number);
        }
    }

    /// Whether the place has had a write that no plan has shown, since Kong had this `version`.
    /// kctl cannot tell its own write from another's if it has lost Kong's answer.
    pub fn is_disturbed_since(&self, place: Place, version: u64) -> bool {
        self.disturbed_at.get(&place) > Some(&version)
            || self.unrecorded.values().any(|own| *own == place)
    }

    pub fn note_amendment(&mut self, set: Digest, versions: Vec<u64>) {
        self.amendments.insert(set, versions);
    }
}

impl ConfigStore {
    /// The plans of the revisions `first` to `last`, oldest first.
    fn list_plans(&self, first: u32, last: u32) -> impl DoubleEndedIterator<Item = &Plan> {
        let revisions = self.laws.revisions.range(first..=last);
        revisions.map(|(_, revision)| &self.plans[&revision.set])
    }

    /// The plans whose edits an agent may write for `task`.
    fn list_open_plans(&self, task: &ConfigTask) -> impl Iterator<Item = &Plan> {
        let first_open = self.laws.revisions[&task.revision].first_open;
        self.list_plans(first_open, task.revision)
    }

    fn check_and_record_write(&mut self, node: &NodeId, write: &Write) -> CheckResult {
        self.check_drift_stays(node, write)?;
        for field in FIELDS {
            let old = value_of(write.seen.as_ref(), field);
            let new = value_of(write.written.as_ref(), field);
            // An update keeps what another writer has set in the gap.
            let is_kept = new == value_of(write.replaced.as_ref(), field);
            let is_disabled_for_damage = field == ENABLED && write.outcome == Outcome::Damaged;
            if old != new && !is_kept && !is_disabled_for_damage {
                self.check_field(write, field, old.as_ref(), new.as_ref())?;
            }
        }
        self.check_stored_values(write)?;

        self.check_deletes_planned_row(write)?;

        self.laws.drift_since_applied.remove(&write.id);
        self.laws.last_write = Some((write.task.grant, node.clone()));
        Ok(())
    }

    /// C7.
    fn check_stored_values(&mut self, write: &Write) -> CheckResult {
        let Write { id, task, .. } = write;
        let Some(row) = &write.written else {
            return Ok(());
        };
        for field in FIELDS {
            let is_shown = self
                .list_open_plans(task)
                .any(|plan| plan.list_lines_about(id, field).next().is_some());
            let is_kept = write
                .replaced
                .as_ref()
                .is_none_or(|former| former.values[field] == row.values[field]);
            require("C7", is_kept || is_shown || task.heal, || {
                format!(
                    "no plan has shown {field}, but {:?} became {row:?}",
                    write.replaced
                )
            })?;
        }

        let hash = &row.values[PIN];
        let is_new_hash = write
            .replaced
            .as_ref()
            .is_none_or(|former| former.values[PIN] != *hash);
        if is_new_hash && row.has_damaged_pin() {
            require("C7", write.outcome == Outcome::Damaged, || {
                format!("{row:?} counts as written")
            })?;
            let (_, sent) = hash.as_str().unwrap().split_once('#').unwrap();
            let is_known = self
                .laws
                .own_hashes
                .iter()
                .any(|(version, (own_id, own_hash))| {
                    own_id == id && own_hash == sent && !self.laws.unrecorded.contains_key(version)
                });
            let has_inputs = self.plans[&task.set].set.translations.contains_key(id);
            require("C7", !is_known || !has_inputs, || {
                format!("kctl knows the pin of {row:?}")
            })?;
        }

        let version = self.kong.version;
        let is_in_gap = write.seen != write.replaced;
        if write.outcome == Outcome::Damaged || is_in_gap {
            self.laws.disturbed_at.insert(row.place, version);
        }
        if write.outcome == Outcome::Rewritten {
            self.laws.unrecorded.insert(version, row.place);
            self.laws.rewritten.insert(version, row.place);
            if is_in_gap {
                self.laws.misattributed.insert(row.place);
            } else if is_new_hash {
                self.laws
                    .own_hashes
                    .insert(version, (id.clone(), hash.clone()));
            }
        }
        Ok(())
    }

    /// C8, for the conflicts with which a revision ends.
    fn check_conflicts(&self, newest: u32, refused: &BTreeMap<String, Failure>) -> CheckResult {
        let open_plans = || self.list_plans(self.laws.concluded + 1, newest);
        let oldest_version = open_plans().map(|plan| plan.kong_version).min();
        for line in open_plans().flat_map(|plan| &plan.shown) {
            let conflict = refused
                .get(&line.id)
                .filter(|why| why.code == Code::CONFIG_CHANGED);
            let is_disturbed = self
                .laws
                .is_disturbed_since(line.place, oldest_version.unwrap());
            require("C8", conflict.is_none() || is_disturbed, || {
                format!("no other writer has come, but revision {newest} ends with {conflict:?}")
            })?;
        }
        Ok(())
    }

    /// C8, for the drift that the restore `plan` would end.
    pub(super) fn check_drift_is_foreign(&self, plan: &Plan) -> CheckResult {
        for line in &plan.shown {
            let is_own = self.is_own_value(&line.id, plan.base, line.field, line.old.as_ref());
            require("C8", !is_own, || {
                format!("kctl takes its own value for drift: {line:?}")
            })?;
        }
        Ok(())
    }

    /// C1.
    fn check_grant(&self, node: &NodeId, write: &Write) -> CheckResult {
        let Some((grant, other)) = &self.laws.last_write else {
            return Ok(());
        };
        require("C1", other == node || *grant <= write.task.grant, || {
            format!(
                "{node} wrote {} for {}, but {other} has written for {grant}",
                write.id, write.task.grant
            )
        })
    }

    /// C2.
    fn check_drift_stays(&self, node: &NodeId, write: &Write) -> CheckResult {
        let Write { id, task, .. } = write;
        if task.heal {
            return Ok(());
        }
        let applied = self.laws.drift_since_applied.get(id);
        let overwrites_drift = applied.is_some_and(|revision| task.revision <= *revision);
        let is_in_gap = write.seen != write.replaced;
        require("C2", !overwrites_drift || is_in_gap, || {
            format!(
                "{node} changed {id} to {:?} for revision {}, which was applied before",
                write.written, task.revision
            )
        })?;
        require("C2", self.plans[&task.set].set.changed.contains(id), || {
            format!(
                "{node} changed {id}, which revision {} does not change",
                task.revision
            )
        })
    }

    /// C4 and C5, for a write that changes `field` from `old` to `new`.
    fn check_field(
        &mut self,
        write: &Write,
        field: &'static str,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> CheckResult {
        let Write { id, task, .. } = write;
        let lines: Vec<_> = self
            .list_open_plans(task)
            .flat_map(|plan| plan.list_lines_about(id, field))
            .collect();
        // One write can make the edits of several open revisions.
        let mut reachable = vec![old];
        for line in &lines {
            if reachable.contains(&line.old.as_ref()) {
                reachable.push(line.new.as_ref());
            }
        }
        let is_misattributed = write
            .seen
            .iter()
            .any(|row| self.laws.misattributed.contains(&row.place));
        // A creation keeps the secret of a row in its place that Kong had at the plan.
        let is_left_to_kong = field == SECRET
            && old.is_none()
            && reachable.contains(&Some(&Value::Null))
            && self.list_open_plans(task).any(|plan| {
                let mut deleted = plan.shown.iter().filter(|line| line.new.is_none());
                deleted.any(|line| line.field == SECRET && line.old.as_ref() == new)
            });
        if reachable.contains(&new) || is_left_to_kong || (is_misattributed && !lines.is_empty()) {
            return Ok(());
        }

        let place = write
            .written
            .iter()
            .chain(&write.seen)
            .next()
            .unwrap()
            .place;
        let describe = || {
            format!(
                "revision {} changed {field} of {place:?} from {old:?} to {new:?}",
                task.revision
            )
        };
        if task.heal {
            require(
                "C5",
                !self.is_own_value(id, task.revision, field, old),
                || format!("{} as drift, but kctl itself has written that", describe()),
            )?;
            self.laws.disturbed_at.insert(place, self.kong.version);
            return Ok(());
        }
        let is_shown = lines.iter().any(|line| line.new.as_ref() == new);
        let law = if is_shown { "C5" } else { "C4" };
        require(law, false, || {
            format!("{}, but the open plans show {lines:?}", describe())
        })
    }

    /// C5 by identity: a row without kctl's tag may be another tool's new row with equal values. So
    /// a plan must have seen it without the tag.
    fn check_deletes_planned_row(&self, write: &Write) -> CheckResult {
        let Write { id, task, .. } = write;
        let is_untagged = write.seen.as_ref().is_some_and(|row| !row.has_tag());
        if write.written.is_some() || !is_untagged || task.heal {
            return Ok(());
        }
        let mut plans = self.list_open_plans(task);
        require(
            "C5",
            plans.any(|plan| plan.untagged_ids.contains(id)),
            || {
                format!(
                    "revision {} deleted {id}, which another writer has created anew since the plan",
                    task.revision
                )
            },
        )
    }

    /// Whether the field has `value` from the last plan that showed it, and no other writer has come
    /// since.
    fn is_own_value(&self, id: &str, revision: u32, field: &str, value: Option<&Value>) -> bool {
        let mut newest_first = self.list_plans(1, revision).rev();
        let last = newest_first.find_map(|plan| {
            let line = plan.list_lines_about(id, field).last()?;
            Some((plan, line))
        });
        last.is_some_and(|(plan, line)| {
            line.new.as_ref() == value
                && !self.laws.is_disturbed_since(line.place, plan.kong_version)
        })
    }

    /// Checks a command that the log has accepted.
    pub fn check_command(&mut self, command: &Command, cluster: &ClusterState) -> CheckResult {
        match command {
            Command::SetConfigs { revision, .. } => {
                self.record_revision(revision.number, revision.set);
            }
            Command::AmendConfigs { set, .. } => {
                let versions = &self.laws.amendments[set];
                self.laws
                    .unrecorded
                    .retain(|version, _| !versions.contains(version));
            }
            Command::ConcludeConfigs { refused, .. } => {
                let record = &cluster.groups[&group()];
                let newest = record.configs.newest().unwrap().number;
                self.check_promises(cluster, record, refused)?;
                self.check_conflicts(newest, refused)?;
                for plan in self.list_plans(self.laws.concluded + 1, newest) {
                    self.check_fix_is_written(plan, refused)?;
                }
                self.laws.concluded = newest;
                self.laws.promises.clear();
            }
            _ => {}
        }
        Ok(())
    }

    fn record_revision(&mut self, number: u32, set: Digest) {
        let first_open = self.laws.concluded + 1;
        self.laws
            .revisions
            .insert(number, Revision { set, first_open });
        let plan = &self.plans[&set];
        // The plan's set lacks the results of later writes, until their agent amends it too.
        self.laws
            .unrecorded
            .extend(self.laws.rewritten.range(plan.kong_version + 1..));
        for shown in &plan.shown {
            if self
                .laws
                .promises
                .contains_key(&(shown.id.clone(), shown.field))
            {
                self.laws.overtaken.insert((shown.place, shown.field));
            }
        }
        // A plan cannot show the deletion of a row that Kong has never got.
        if plan.command.can_delete() {
            let ids = plan.set.ids();
            self.laws
                .promises
                .retain(|(id, _), promise| ids.contains(id) || promise.shown.new.is_none());
        }
        for shown in &plan.shown {
            let promise = Promise {
                shown: shown.clone(),
                revision: number,
                is_superseded: false,
            };
            self.laws
                .promises
                .insert((shown.id.clone(), shown.field), promise);
        }
    }

    /// C3.
    fn check_promises(
        &self,
        cluster: &ClusterState,
        record: &Group,
        refused: &BTreeMap<String, Failure>,
    ) -> CheckResult {
        for promise in self.laws.promises.values() {
            let ShownField {
                id,
                place,
                field,
                new,
                ..
            } = &promise.shown;
            let row = self.kong.rows.get(id);
            // A creation without a secret may follow a deletion that Kong has never got.
            let is_left_to_kong = *field == SECRET && *new == Some(Value::Null) && row.is_some();
            let is_kept = promise.is_superseded || is_left_to_kong || value_of(row, field) == *new;
            // kctl leaves a plugin alone while it is being installed or removed.
            let revision = record.configs.revision(promise.revision);
            let is_left_alone = is_suspended(cluster, record, place.plugin)
                || revision.is_some_and(|revision| is_outdated(record, place.plugin, revision.at));
            let may_be_missing = refused.contains_key(id) || is_left_alone;
            require("C3", is_kept || may_be_missing, || {
                format!(
                    "revision {} counts as applied and showed {:?}, but Kong has {row:?}",
                    promise.revision, promise.shown
                )
            })?;
        }
        Ok(())
    }
}

/// Checks a write that the agent of `node` has just made.
pub fn check_config_write(world: &mut World, node: &NodeId, write: &Write) -> CheckResult {
    world.add_trace(|| {
        format!(
            "{node} writes {} for revision {} (heal: {}): {:?} -> {:?}",
            write.id, write.task.revision, write.task.heal, write.replaced, write.written
        )
    });
    world.count("configuration written by an agent");
    if write.outcome == Outcome::Damaged {
        world.count("write failed for a hashed value");
    }
    if write.seen != write.replaced {
        world.count("edit lost in the gap before a write");
    }
    // Only its lease stops a confirmed round, and leases fail after a clock has jumped.
    if !write.is_confirmed || world.checker.churn.can_rely_on_leases(world.now) {
        world.config_store.check_grant(node, write)?;
    }
    world.config_store.check_and_record_write(node, write)
}
