//! Finds, follows and prints the operations that an id stands for: one operation, or all of a
//! batch. A batch is the set of operations of one command with several plugins.

use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::proto::v1::{ListOperationsRequest, OperationView};
use serde_json::json;

use super::{describe, fetch_operation, fetch_operations};
use crate::cli::ProgressStyle;
use crate::command_context::CommandContext;
use crate::fail::{CliError, Outcome};
use crate::progress;

/// More than the operations of any batch.
const LIMIT: u32 = 100;

/// Returns the operation with that id, or the operations of the batch with that id.
///
/// # Errors
/// `OPERATION_NOT_FOUND`.
pub(crate) async fn find(ctx: &CommandContext, id: &str) -> Outcome<Vec<OperationView>> {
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
pub(crate) async fn fetch_batch(ctx: &CommandContext, batch: &str) -> Outcome<Vec<OperationView>> {
    fetch_operations(
        ctx,
        ListOperationsRequest {
            limit: LIMIT,
            // Include the operations that have ended.
            running: false,
            batch: batch.to_owned(),
        },
    )
    .await
}

/// Follows the operations until `until` is true for each. Returns them in the same order.
pub(crate) async fn follow(
    ctx: &CommandContext,
    views: &[OperationView],
    style: ProgressStyle,
    timeout: Option<Duration>,
    until: fn(&OperationView) -> bool,
) -> Outcome<Vec<OperationView>> {
    // Progress lines name their plugins only if there are several operations to tell apart.
    let label = |view: &OperationView| {
        if views.len() > 1 {
            view.plugins.join(",")
        } else {
            String::new()
        }
    };
    let labels_and_ids: Vec<_> = views
        .iter()
        .map(|view| (label(view), view.id.clone()))
        .collect();
    progress::follow_all(&ctx.client, &labels_and_ids, style, timeout, until).await
}

/// Prints the operations, for people or as JSON.
pub fn show(ctx: &CommandContext, id: &str, views: &[OperationView]) -> Outcome {
    let describe = |view| describe(&ctx.printer, view);
    match views {
        [view] => ctx.printer.print_value(view, &view.id, || describe(view)),
        _ => {
            let ids: Vec<_> = views.iter().map(|v| v.id.as_str()).collect();
            let output = json!({"batch": id, "operations": views});
            ctx.printer.print_value(&output, &ids.join("\n"), || {
                views.iter().map(describe).collect::<Vec<_>>().join("\n")
            })
        }
    }
}
