//! The view of the audit log, filtered by age, plugin and operation.

use kctl_protocol::proto::v1::{AuditRecord, AuditRequest, AuditResponse};
use kctl_protocol::time::Timestamp;
use kctl_state::state::ClusterState;

/// Records that match the request, oldest first.
pub fn audit(state: &ClusterState, now: Timestamp, request: &AuditRequest) -> AuditResponse {
    let audit = &state.audit;
    let records = audit.recent.iter().filter(|record| {
        let is_recent = request.since_ms == 0 || now.since(record.at) <= request.since_ms;
        is_recent
            && matches_filter(&request.plugin, &record.subject.plugin)
            && matches_filter(&request.operation, &record.subject.operation)
    });
    AuditResponse {
        records: records.map(|record| AuditRecord::from(&**record)).collect(),
        // These two describe the whole log: the number of its records, and the newest one's hash.
        count: audit.count,
        head: audit.head.to_string(),
    }
}

/// An empty filter matches everything.
fn matches_filter(filter: &str, value: &str) -> bool {
    filter.is_empty() || filter == value
}
