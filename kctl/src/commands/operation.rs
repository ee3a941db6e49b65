//! `kctl operation …`: shows operations and changes their course.

mod batches;
mod intervention;
mod logs;
mod lookup;

use kctl_client::options::ProgressStyle;
use kctl_client::output::{Table, build_wide_table, format_time, or_dash};
use kctl_client::progress::outcome::print_remainder;
use kctl_client::progress::{self, description, verdict};
use kctl_client::query::{fetch_change, fetch_operations};
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::proto::v1::{ListOperationsRequest, OperationView};

use crate::cli::{OperationCommand, OperationName};
use intervention::FollowedIntervention;
use lookup::Purpose;

pub(crate) async fn run(ctx: &CommandContext, mut command: OperationCommand) -> CommandOutcome {
    // The user has typed a change's number or a plugin's name. From here on, it is an id.
    if let Some((name, purpose)) = id_argument(&mut command) {
        name.id = lookup::resolve(ctx, name, purpose).await?;
    }

    match command {
        OperationCommand::List { limit, running } => list(ctx, limit, running).await,
        OperationCommand::Status {
            name: OperationName { id, .. },
            watch: false,
            ..
        } => {
            let views = batches::find(ctx, &id).await?;
            batches::show(ctx, &id, &views)?;
            mention_other_steps(ctx, &views).await;
            Ok(())
        }
        OperationCommand::Status {
            name: OperationName { id, .. },
            watch: true,
            timeout,
        } => {
            let views = batches::find(ctx, &id).await?;
            let style = ProgressStyle::Auto;
            let until = OperationView::has_ended;
            let views = progress::follow_all(&ctx.client, &views, style, timeout, until).await?;
            batches::show(ctx, &id, &views)?;
            let outcome = verdict::ensure_all_succeeded(&ctx.client, &views);
            mention_other_steps(ctx, &views).await;
            outcome
        }
        OperationCommand::Logs { name, node } => logs::run(ctx, &name.id, node.as_deref()).await,
        OperationCommand::Pause(args) => intervention::pause(ctx, args).await,
        OperationCommand::Resume(args) => {
            intervention::follow(ctx, args, FollowedIntervention::Resume).await
        }
        OperationCommand::Promote(args) => {
            intervention::follow(ctx, args, FollowedIntervention::Promote).await
        }
        OperationCommand::Retry {
            follow,
            failed_only,
        } => intervention::follow(ctx, follow, FollowedIntervention::Retry { failed_only }).await,
        OperationCommand::Excuse { intervention, node } => {
            intervention::excuse(ctx, intervention, node).await
        }
        OperationCommand::Abort(args) => {
            intervention::follow(ctx, args, FollowedIntervention::Abort).await
        }
    }
}

/// Says if the operations are one step of a change that has more to do, or has stopped.
async fn mention_other_steps(ctx: &CommandContext, views: &[OperationView]) {
    // Zero means that the operation belongs to no recorded change.
    let Some(view) = views.iter().find(|view| view.change != 0) else {
        return;
    };
    // An error here must not hide the state of the operation.
    if let Ok(change) = fetch_change(&ctx.client, &view.group, view.change).await
        && change.steps.len() > 1
    {
        print_remainder(ctx, &change);
    }
}

/// The argument that names the command's operation.
fn id_argument(command: &mut OperationCommand) -> Option<(&mut OperationName, Purpose)> {
    match command {
        OperationCommand::List { .. } => None,
        OperationCommand::Status { name, .. } | OperationCommand::Logs { name, .. } => {
            Some((name, Purpose::Read))
        }
        OperationCommand::Pause(intervention) | OperationCommand::Excuse { intervention, .. } => {
            Some((&mut intervention.name, Purpose::Change))
        }
        OperationCommand::Resume(follow)
        | OperationCommand::Promote(follow)
        | OperationCommand::Retry { follow, .. }
        | OperationCommand::Abort(follow) => Some((&mut follow.intervention.name, Purpose::Change)),
    }
}

async fn list(ctx: &CommandContext, limit: u32, running: bool) -> CommandOutcome {
    let request = ListOperationsRequest {
        limit,
        running,
        batch: String::new(),
    };
    let operations = fetch_operations(ctx, request).await?;
    ctx.printer.print_list(
        &operations,
        |operation| operation.label().to_argument(),
        |wide| table(&operations, wide),
    )
}

fn table(operations: &[OperationView], wide: bool) -> Table {
    let row = |operation: &OperationView| {
        let number = operation.label().change.map(|number| number.to_string());
        vec![
            or_dash(&number.unwrap_or_default()),
            operation.group.clone(),
            operation.verb().to_owned(),
            operation.plugins.join(","),
            operation.version.clone(),
            format!(
                "{} {}",
                description::phase_symbol(operation),
                operation.phase
            ),
            format_time(operation.created_at.as_ref()),
            operation.reason.clone(),
        ]
    };
    build_wide_table(
        &[
            "CHANGE", "GROUP", "KIND", "PLUGIN", "VERSION", "PHASE", "CREATED",
        ],
        &["REASON"],
        wide,
        operations.iter().map(row),
    )
}
