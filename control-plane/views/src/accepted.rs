//! The responses to a request that starts an operation. `note` tells the user what is left to do
//! afterwards.

use kctl_protocol::fault::Fault;
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::proto::v1;
use kctl_state::state::operation::Operation;

use crate::ViewSources;

pub fn started_response(
    sources: ViewSources<'_>,
    id: &OperationId,
    note: String,
) -> Result<v1::OperationAccepted, Fault> {
    Ok(build_response(sources, sources.state.operation(id)?, note))
}

/// The response to a dry run. The operation is only a plan, so it has no id.
pub fn planned_response(
    sources: ViewSources<'_>,
    operation: &Operation,
    note: String,
) -> v1::OperationAccepted {
    let mut response = build_response(sources, operation, note);
    response.started = false;
    if let Some(view) = &mut response.operation {
        view.id.clear();
    }
    response
}

fn build_response(
    sources: ViewSources<'_>,
    operation: &Operation,
    note: String,
) -> v1::OperationAccepted {
    v1::OperationAccepted {
        operation: Some(sources.operation(operation)),
        started: true,
        preview: None,
        note,
        warnings: sources.warnings(operation),
        // What the nodes' access logs do not show, if that is too minor for a warning.
        log_note: sources.describe_log_gap(operation),
    }
}
