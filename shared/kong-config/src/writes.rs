//! Decides which plugin configurations an agent writes to Kong now, and what it only reports.
//!
//! A [`ConfigSet`] has the configurations that kctl manages, and the edits of their newest version,
//! the revision. The agent writes those edits. Every other difference between the set and Kong is
//! drift, which stays unless the agent's [`Duty`] says to repair it.

mod drift;

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::configs::Drift;
use kctl_protocol::mutant::Mutant;
use kctl_protocol::spec::Failure;

use crate::compare::{Action, EntityChange, Row};
use crate::declarative::DeclarativeEdit;
use crate::edit::Conflict;
use crate::exchange::pending::LiveConfigs;
use crate::exchange::{ConfigSet, KongSnapshot};
use crate::order::Write;
use crate::schema::Schema;
use crate::sending::EntityWrite;

pub use drift::{Tense, describe};

/// The differences that an agent overwrites besides those of the revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DriftRepairs {
    #[default]
    None,
    /// Only the missing configurations that kctl has created. They get lost when a user deploys
    /// their own declarative file, which never had them.
    OwnConfigs,
    /// All drift, because the group is set to repair it.
    All,
    /// All differences, because the node's file has missed revisions. They do not count as drift.
    CatchUp,
}

/// What the node's spec and the agent's earlier attempts say about writing.
#[derive(Clone, Debug, Default)]
pub struct Duty {
    /// Kong may still lack the revision.
    pub writes_revision: bool,
    pub repairs: DriftRepairs,
    /// Plugins that are being removed or are not installed.
    pub suspended: BTreeSet<String>,
    /// Plugins whose configurations return to a declarative file after a removal.
    pub returning: BTreeSet<String>,
    /// For each plugin whose upgrade is about to end: the schema of its former release.
    pub former_schemas: BTreeMap<String, Schema>,
    /// Configurations that Kong has rejected for good, by id.
    pub refused: BTreeMap<String, Failure>,
    /// Configurations that Kong has just rejected. The agent does not retry them yet.
    pub recently_refused: BTreeMap<String, Failure>,
}

#[derive(Clone, Debug, Default)]
pub struct Writes {
    /// The changes that the agent has to make.
    pub due: Vec<EntityChange>,
    /// The ids of those among them that repair drift.
    pub repaired_ids: BTreeSet<String>,
    /// By id: configurations that Kong has rejected, or that cannot be written.
    pub refused: BTreeMap<String, Failure>,
    /// The differences that stay; those that open routes come first.
    pub drift: Vec<Drift>,
    /// The plugins of the entities that differ only by lacking the tag that marks them as kctl's.
    pub untagged: BTreeSet<String>,
    /// The configurations that kctl has deleted, and another tool has created again.
    pub recreated: Vec<Drift>,
    /// The edit of the declarative file, if Kong has no database and the file has to change.
    pub file_edit: Option<DeclarativeEdit>,
}

impl Writes {
    /// Collects what [`EntityWrite`] needs for one of these writes; `None` for a deletion. `row`
    /// has the write's id in `kong`.
    pub fn prepare<'a>(
        &self,
        write: &Write,
        row: Option<&Row>,
        set: &'a ConfigSet,
        kong: &'a KongSnapshot,
    ) -> Option<EntityWrite<'a>> {
        let change = &self.due[write.change];
        let updated_row = row.filter(|_| change.action == Action::Update);
        let body = write.body.as_ref()?;
        let restored = if self.repaired_ids.contains(&change.id) {
            vec![body.to_value()]
        } else {
            set.restored.get(&change.id).cloned().unwrap_or_default()
        };
        Some(EntityWrite {
            wanted: body.unpack(),
            live: updated_row.map(|row| row.fields.unpack()),
            schema: kong.schemas.get(&change.plugin),
            translations: set.translations.get(&change.id),
            restored: restored.into(),
        })
    }
}

/// Why an agent makes a change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    /// Kong has yet to get what a user asked for, in this revision or an earlier one.
    Requested,
    /// Another writer has changed what Kong had.
    Repair,
}

/// Compares `set` with Kong, and sorts each difference into one field of [`Writes`]. The caller has
/// removed the suspended plugins from Kong's rows, so that they are not deleted here.
pub fn plan(set: &ConfigSet, kong: &KongSnapshot, duty: &Duty) -> Writes {
    // The ids that kctl manages in Kong (`owned`), but that the set has no entry for any more.
    let ids_to_delete = &set.owned - &set.ids();
    // Aligning follows renamed routes, services and consumers. It also removes an id from `owned`
    // if another tool has created an entity with it, so `ids_to_delete` has to come first.
    let mut set = set.align_with_kong(kong);
    // Only aligning needs these, and the comparison below is the peak of an agent's memory.
    set.parents.clear();
    let mut writes = Writes::default();
    if duty.writes_revision {
        writes.refused = refuse_conflicts(&mut set, &ids_to_delete, kong, duty);
    }
    if kong.declarative {
        // An adopted entity may have another id on each node, which is no drift. Use this node's.
        set.follow_adopted_ids(&LiveConfigs::new(kong));
    }
    // An entry has a problem if Kong cannot have it, for example because its route is missing.
    let (comparison, entry_problems) = set.compare_with(kong, &duty.suspended);

    let in_kong = LiveConfigs::new(kong);
    let mut drift_findings = drift::Findings::new(&set, &in_kong);
    for (position, problem) in entry_problems {
        let entry = &set.entries[position];
        let id = entry.id.clone().unwrap_or_default();
        let message = format!("{}: {}", entry.scope.subject(&entry.name), problem.message);
        let is_due = duty.writes_for_revision(&id, &set) || duty.repairs_all();
        // Kong deletes a plugin entity together with its route, which is no drift.
        let has_lost_scope = problem.code == Code::CONFIG_REFERENCE_UNKNOWN;
        if is_due || duty.refused.contains_key(&id) {
            let failure = Failure::new(problem.code, message);
            writes.refused.insert(id, failure);
        } else if !has_lost_scope {
            drift_findings.add_unusable(entry, &problem.code, message);
        }
    }

    // Filtered in place, because thousands of changes take megabytes.
    writes.due = comparison.changes;
    writes.due.retain(|change| {
        let id = &change.id;
        let reason = duty.find_reason(change, &set, &in_kong);
        // A recent refusal only delays a retry, so it matters only if there is a reason to write.
        let recent_refusal = reason.and(duty.recently_refused.get(id));
        if let Some(why) = recent_refusal.or(duty.refused.get(id)) {
            writes.refused.entry(id.clone()).or_insert(why.clone());
        }
        if writes.refused.contains_key(id) {
            return false;
        }
        match reason {
            Some(Reason::Requested) => true,
            // decK drops kctl's tag whenever it writes the same configuration.
            _ if change.only_adds_tag() => {
                writes.untagged.insert(change.plugin.clone());
                false
            }
            Some(Reason::Repair) => {
                writes.repaired_ids.insert(id.clone());
                true
            }
            None => {
                drift_findings.add_change(change);
                false
            }
        }
    });
    writes.drift = drift_findings.finish();
    writes.recreated = drift::list_recreated(&set, &in_kong);

    if kong.declarative {
        let usable_ids = comparison.ids.values().collect();
        writes.file_edit = plan_file_edit(&set, kong, duty, &usable_ids, &writes);
    }
    writes
}

/// `usable_ids` are those of the entries that Kong can have.
fn plan_file_edit(
    set: &ConfigSet,
    kong: &KongSnapshot,
    duty: &Duty,
    usable_ids: &BTreeSet<&String>,
    writes: &Writes,
) -> Option<DeclarativeEdit> {
    let due_ids: BTreeSet<&str> = writes.due.iter().map(|change| change.id.as_str()).collect();
    // The file may lack what Kong has already, if the agent was killed between the two writes.
    let mut edit = set.build_edit(kong, &duty.suspended, |entry| {
        let id = entry.id.clone().unwrap_or_default();
        let is_wanted = due_ids.contains(id.as_str())
            || duty.writes_for_revision(&id, set)
            || duty.repairs_all()
            || duty.returning.contains(&entry.name);
        is_wanted && usable_ids.contains(&id) && !writes.refused.contains_key(&id)
    });
    let may_delete = duty.writes_revision || duty.repairs_all();
    edit.delete
        .retain(|id| may_delete && !writes.refused.contains_key(id));
    edit.overwrites_file = duty.repairs_all();
    // `withdraw` has the configurations of plugins that are being removed.
    let is_empty = edit.put.is_empty() && edit.delete.is_empty() && edit.withdraw.is_empty();
    (!is_empty).then_some(edit)
}

/// Replays the edits that Kong may still lack on its present configurations, and stores the results
/// in `set`. Returns a failure for each id where another writer's change conflicts with an edit.
/// Such a configuration is not written at all, because its edits were only validated together.
fn refuse_conflicts(
    set: &mut ConfigSet,
    ids_to_delete: &BTreeSet<String>,
    kong: &KongSnapshot,
    duty: &Duty,
) -> BTreeMap<String, Failure> {
    // A deletion conflicts too if another tool's entity has the id now: kctl will not delete that.
    let blocked_deletions = set
        .list_pending()
        .filter(|edit| ids_to_delete.contains(edit.id()) && !set.owned.contains(edit.id()));
    let blocked = Vec::from_iter(blocked_deletions.map(|edit| Conflict::new(&edit.entry, &[])));
    set.rebase(kong)
        .into_iter()
        .chain(blocked)
        .filter(|conflict| !duty.suspended.contains(&conflict.plugin))
        .map(|conflict| {
            let message = format!(
                "{} was changed without kctl since the plan",
                conflict.subject()
            );
            // The value is kctl's own if its last write has failed halfway.
            let own_failure = duty.recently_refused.get(&conflict.id);
            let own_failure = own_failure
                .filter(|why| why.code == Code::CONFIG_REJECTED)
                .cloned();
            let failure =
                own_failure.unwrap_or_else(|| Failure::new(Code::CONFIG_CHANGED, message));
            (conflict.id, failure)
        })
        .collect()
}

impl Duty {
    /// Whether the revision is still to be written, and changes the configuration with this id.
    fn writes_for_revision(&self, id: &str, set: &ConfigSet) -> bool {
        self.writes_revision && set.changed.contains(id)
    }

    fn repairs_all(&self) -> bool {
        matches!(self.repairs, DriftRepairs::All | DriftRepairs::CatchUp)
    }

    /// `None` if the agent does not make the change, and only reports the difference.
    fn find_reason(
        &self,
        change: &EntityChange,
        set: &ConfigSet,
        in_kong: &LiveConfigs<'_>,
    ) -> Option<Reason> {
        let is_in_revision =
            set.changed.contains(&change.id) || Mutant::DriftOverwritten.is_planted();
        if is_in_revision && self.writes_revision {
            return Some(Reason::Requested);
        }
        let is_missing = change.action == Action::Create && in_kong.by_id(&change.id).is_none();
        let is_owed_from_earlier_revision = self.repairs == DriftRepairs::CatchUp
            || (is_missing && self.returning.contains(&change.plugin))
            || self.only_sets_new_fields(change);
        if is_owed_from_earlier_revision {
            // kctl's tag alone is no reason to write.
            return (!change.only_adds_tag()).then_some(Reason::Requested);
        }
        let lacks_own_config = is_missing && !set.is_adopted(&change.id);
        let is_repaired = self.repairs == DriftRepairs::All
            || (self.repairs == DriftRepairs::OwnConfigs && lacks_own_config);
        is_repaired.then_some(Reason::Repair)
    }

    /// Whether `change` sets only fields that an upgrade has added to the plugin. Kong could not
    /// store their values under the former release, so their absence is no drift.
    fn only_sets_new_fields(&self, change: &EntityChange) -> bool {
        let Some(former) = self.former_schemas.get(&change.plugin) else {
            return false;
        };
        let is_new = |path: &str| path.starts_with("config.") && !former.has_field(path);
        change.action == Action::Update && change.fields.iter().all(|field| is_new(&field.path))
    }
}
