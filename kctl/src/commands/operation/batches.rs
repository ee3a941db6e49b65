//! Finds and prints the operations that an id stands for: one operation, or all of a
//! batch. A batch is the set of operations of one command with several plugins.

use kctl_client::progress::description::describe;
use kctl_client::query::{fetch_operation, fetch_operations};
use kctl_client::{CliError, CommandContext, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::{ListOperationsRequest, OperationView};
use serde_json::json;

/// More than the operations of any batch.
const LIMIT: u32 = 100;

/// Returns the operation with that id, or the operations of the batch with that id.
///
/// # Errors
/// `OPERATION_NOT_FOUND`.
pub(crate) async fn find(ctx: &CommandContext, id: &str) -> CommandOutcome<Vec<OperationView>> {
    match fetch_operation(ctx, id).await {
        Err(CliError::Fault(fault)) if fault.code == Code::OPERATION_NOT_FOUND => {
            let operations = fetch_batch(ctx, id).await?;
            if operations.is_empty() {
                Err(CliError::Fault(fault))
            } else {
                Ok(operations)
            }
        }
        result => Ok(vec![result?]),
    }
}

/// The operations of a batch; empty if the batch does not exist.
pub(crate) async fn fetch_batch(
    ctx: &CommandContext,
    batch: &str,
) -> CommandOutcome<Vec<OperationView>> {
    let request = ListOperationsRequest {
        limit: LIMIT,
        // Include the operations that have ended.
        running: false,
        batch: batch.to_owned(),
    };
    Ok(fetch_operations(ctx, request).await?)
}

/// Prints the operations, for people or as JSON.
pub fn show(ctx: &CommandContext, id: &str, views: &[OperationView]) -> CommandOutcome {
    show_as(ctx, id, views, || {
        let texts = views.iter().map(|view| describe(&ctx.printer, view));
        texts.collect::<Vec<_>>().join("\n")
    })
}

/// Like [`show`], with another text for people.
pub fn show_as(
    ctx: &CommandContext,
    id: &str,
    views: &[OperationView],
    text: impl FnOnce() -> String,
) -> CommandOutcome {
    let name = views
        .first()
        .map(|view| view.label().to_argument())
        .unwrap_or_default();
    match views {
        [view] => ctx.printer.print_value(view, &name, text),
        _ => {
            let output = json!({"batch": id, "operations": views});
            ctx.printer.print_value(&output, &name, text)
        }
    }
}
