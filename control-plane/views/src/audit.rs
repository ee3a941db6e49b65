//! The view of the audit log, filtered by age, plugin and operation.
//!
//! Stored records name operations and revisions of configurations. The view adds their changes.

use std::collections::BTreeMap;

use kctl_protocol::audit::AuditEntry;
use kctl_protocol::name::GroupName;
use kctl_protocol::proto::v1::{AuditRecord, AuditRequest, AuditResponse, AuditedChange};
use kctl_protocol::time::Timestamp;
use kctl_state::state::ClusterState;
use kctl_state::state::audit::restate_watch;
use kctl_state::state::configs::ConfigRevision;
use kctl_state::state::model::Group;

/// Records that match the request, oldest first.
pub fn audit(state: &ClusterState, now: Timestamp, request: &AuditRequest) -> AuditResponse {
    let audit = &state.audit;
    let records = audit.recent.iter().filter(|record| {
        let is_recent = request.since_ms == 0 || now.since(record.at) <= request.since_ms;
        is_recent
            && matches_filter(&request.plugin, &record.subject.plugin)
            && matches_filter(&request.operation, &record.subject.operation)
    });
    let changes_by_operation = index_operations(state);
    let views = records.map(|record| AuditRecord {
        change: match changes_by_operation.get(record.subject.operation.as_str()) {
            Some(change) => Some(change.clone()),
            None => find_change(state, record),
        },
        ..AuditRecord::from(&**record)
    });
    AuditResponse {
        records: views.collect(),
        // These two describe the whole log: the number of its records, and the newest one's hash.
        count: audit.count,
        head: audit.head.to_string(),
    }
}

/// An empty filter matches everything.
fn matches_filter(filter: &str, value: &str) -> bool {
    filter.is_empty() || filter == value
}

fn index_operations(state: &ClusterState) -> BTreeMap<&str, AuditedChange> {
    let mut index = BTreeMap::new();
    for (name, group) in &state.groups {
        for change in &group.changes {
            let view = AuditedChange {
                group: name.to_string(),
                id: change.number,
                what: Vec::new(),
            };
            index.extend(change.operations().map(|id| (id.as_str(), view.clone())));
        }
    }
    index
}

/// The change of a record that is about no operation.
fn find_change(state: &ClusterState, record: &AuditEntry) -> Option<AuditedChange> {
    let name = GroupName::parse(&record.subject.group).ok()?;
    let group = state.groups.get(&name)?;
    let (change, what) = if record.verb == "change.start" {
        let mut changes = group.changes.iter();
        let change = changes.rfind(|change| change.request.id == record.request_id)?;
        (change, Vec::new())
    } else {
        let (revision, what) = find_revision(group, record)?;
        (group.change_of_revision(revision.number)?, what)
    };
    Some(AuditedChange {
        group: name.to_string(),
        id: change.number,
        what,
    })
}

/// The revision that the record is about, and what the record says of it.
fn find_revision<'a>(
    group: &'a Group,
    record: &AuditEntry,
) -> Option<(&'a ConfigRevision, Vec<String>)> {
    let mut revisions = group.configs.revisions.iter();
    match &*record.verb {
        "config.set" => {
            let revision = revisions.rfind(|revision| revision.request.id == record.request_id)?;
            // A revision has one record for each plugin that it edits.
            let plugin = &record.subject.plugin;
            let edits = revision
                .edits
                .as_ref()
                .and_then(|edits| edits.by_plugin.get(plugin));
            // The stored summary of an undo may name a revision, which people take for a change.
            let summary = if revision.is_undo() {
                "undo"
            } else {
                &revision.summary
            };
            let mut what = vec![summary.to_owned()];
            what.extend(edits.iter().flat_map(|edits| edits.describe(plugin)));
            Some((revision, what))
        }
        "config.watched" => {
            revisions.find_map(|revision| Some((revision, vec![restate_watch(record, revision)?])))
        }
        _ => None,
    }
}
