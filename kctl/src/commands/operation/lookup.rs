//! Turns what the user typed into the id of an operation or a batch: the number of a change, a
//! plugin's name, or an id from JSON.
//!
//! A batch is the set of operations of one command with several plugins.

use std::collections::BTreeSet;

use kctl_client::query::{fetch_change, fetch_operation, fetch_operations};
use kctl_client::request::group_name;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ListOperationsRequest, OperationView};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::cli::OperationName;

/// What the command does with the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A plugin without a running operation stands for its newest one.
    Read,
    /// A plugin without a running operation is an error.
    Change,
}

/// # Errors
/// `OPERATION_NOT_FOUND`, also if several match; `GROUP_AMBIGUOUS`; `OPERATION_ENDED`; those of the
/// call.
pub(crate) async fn resolve(
    ctx: &CommandContext,
    name: &OperationName,
    purpose: Purpose,
) -> CommandOutcome<String> {
    if let Ok(id) = uuid::Uuid::parse_str(&name.id) {
        return Ok(id.to_string());
    }
    match name.id.parse() {
        // To the API, 0 means the newest change. An empty counter in a script must not name that.
        Ok(number) if number > 0 => {
            let group = match &name.group {
                Some(group) => group.clone(),
                None => find_group(ctx, number).await?,
            };
            find_in_change(ctx, &group, number).await
        }
        _ => Ok(find_by_plugin(ctx, name, purpose).await?),
    }
}

/// The group whose change has this number. Each group counts its own, and `history` and `undo` mean
/// the default group. But a script may pass on what `--detach` has printed for another one.
async fn find_group(ctx: &CommandContext, number: u32) -> Result<String, Fault> {
    let default_group = group_name("");
    // The members' hints leave out the default group.
    let running = list_groups_with_operation(ctx, number, true).await?;
    if running.iter().eq([default_group]) {
        return Ok(default_group.to_owned());
    }
    let mut groups = list_groups_with_operation(ctx, number, false).await?;
    if fetch_change(&ctx.client, default_group, number)
        .await
        .is_ok()
    {
        groups.insert(default_group.to_owned());
    }
    if groups.len() > 1 {
        let names = join_names(&Vec::from_iter(groups));
        let message = format!("several groups have a change {number}: {names}");
        return Err(Fault::new(Code::GROUP_AMBIGUOUS, message).hint("add --group GROUP"));
    }
    Ok(groups.pop_first().unwrap_or_default())
}

async fn list_groups_with_operation(
    ctx: &CommandContext,
    change: u32,
    running: bool,
) -> Result<BTreeSet<String>, Fault> {
    let request = ListOperationsRequest {
        running,
        limit: u32::MAX,
        ..ListOperationsRequest::default()
    };
    let mut views = fetch_operations(ctx, request).await?;
    views.retain(|view| view.change == change);
    Ok(views.into_iter().map(|view| view.group).collect())
}

/// The newest operation of the change, or its batch. Earlier steps of the change have ended.
async fn find_in_change(ctx: &CommandContext, group: &str, number: u32) -> CommandOutcome<String> {
    let change = fetch_change(&ctx.client, group, number).await?;
    let Some(release) = change.steps.iter().flat_map(|step| &step.releases).last() else {
        let message = format!("change {number} has no operation that installs or removes a plugin");
        let history = SuggestedCommand::new("history").arg(number).group(group);
        return Err(Fault::new(Code::OPERATION_NOT_FOUND, message)
            .hint(history)
            .into());
    };
    let operation = fetch_operation(ctx, &release.operation).await?;
    Ok(operation.batch_or_id().to_owned())
}

async fn find_by_plugin(
    ctx: &CommandContext,
    name: &OperationName,
    purpose: Purpose,
) -> Result<String, Fault> {
    let plugin = &name.id;
    // In a large fleet the ended operations are many megabytes, so they are fetched only if no
    // running one has the name.
    let running = ListOperationsRequest {
        running: true,
        ..ListOperationsRequest::default()
    };
    match &list_matching(ctx, name, running).await?[..] {
        [] => {}
        [only] => return Ok(only.id.clone()),
        several => {
            let groups: Vec<_> = several.iter().map(|view| view.group.as_str()).collect();
            let message = format!(
                "{plugin} is changing in several groups: {}",
                groups.join(", ")
            );
            return Err(Fault::new(Code::OPERATION_NOT_FOUND, message).hint("add --group GROUP"));
        }
    }

    let all = list_matching(ctx, name, ListOperationsRequest::default()).await?;
    let Some(newest) = all.first() else {
        let message = format!("there is no operation {plugin:?}");
        return Err(Fault::new(Code::OPERATION_NOT_FOUND, message)
            .hint("give the number of a change or a plugin's name: kctl operation list"));
    };
    if purpose == Purpose::Change && newest.has_ended() {
        let message = format!(
            "{plugin} has no running operation; its newest has ended as {}",
            newest.phase
        );
        return Err(
            Fault::new(Code::OPERATION_ENDED, message).hint(newest.label().suggest("status"))
        );
    }
    Ok(newest.id.clone())
}

/// The operations of `request` on the named plugin in the named group, newest first.
async fn list_matching(
    ctx: &CommandContext,
    name: &OperationName,
    request: ListOperationsRequest,
) -> Result<Vec<OperationView>, Fault> {
    let request = ListOperationsRequest {
        limit: u32::MAX,
        ..request
    };
    let mut views = fetch_operations(ctx, request).await?;
    views.retain(|view| {
        view.plugins.contains(&name.id)
            && name.group.as_ref().is_none_or(|group| *group == view.group)
    });
    Ok(views)
}
