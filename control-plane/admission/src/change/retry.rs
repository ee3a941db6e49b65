//! Decides whether a `kctl apply` may use the request id of an earlier one.
//!
//! A [`RequestKey`] has the request's id and a hash of its body. A retry leaves out the steps that
//! are done, so its body may differ. It has the same intent: the client's hash of the wanted state.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::GroupName;
use kctl_state::state::changes::ChangeRecord;
use kctl_state::state::operation::RequestKey;
use kctl_views::ViewSources;

/// Rejects the id of a change with another intent. Also rejects the retry of an undone change,
/// whose former answer would claim a state that the group no longer has.
pub fn ensure_valid_retry(
    sources: ViewSources<'_>,
    group: &GroupName,
    key: &RequestKey,
    intent: &str,
) -> Result<(), Fault> {
    let Some(earlier) = find_earlier(sources, group, key) else {
        return Ok(());
    };
    if earlier.intent.as_deref() != Some(intent) {
        return Err(explain_reuse(earlier, "which asked for another state"));
    }
    match sources.change(group, earlier.number)?.undone_by.last() {
        Some(undo) => Err(explain_reuse(
            earlier,
            &format!("which change {undo} has undone"),
        )),
        None => Ok(()),
    }
}

/// Keeps a retried `apply` from writing configurations a second time. Call it before the write.
///
/// Once its installs are done, a retry sends only the configurations: the id of the earlier change
/// with another body. This function rejects such a retry, and accepts the original request.
pub fn ensure_no_second_effect(
    sources: ViewSources<'_>,
    group: &GroupName,
    key: &RequestKey,
) -> Result<(), Fault> {
    match find_earlier(sources, group, key) {
        Some(earlier) if earlier.request != *key => Err(explain_reuse(
            earlier,
            "and a retry writes no more configurations",
        )),
        _ => Ok(()),
    }
}

fn find_earlier<'a>(
    sources: ViewSources<'a>,
    group: &GroupName,
    key: &RequestKey,
) -> Option<&'a ChangeRecord> {
    let changes = &sources.state.groups.get(group)?.changes;
    changes
        .iter()
        .rfind(|change| change.intent.is_some() && change.request.id == key.id)
}

fn explain_reuse(earlier: &ChangeRecord, detail: &str) -> Fault {
    let message = format!(
        "request id {} belongs to change {}, {detail}",
        earlier.request.id, earlier.number
    );
    Fault::new(Code::REQUEST_ID_REUSED, message).hint("use a new --request-id for a new request")
}
