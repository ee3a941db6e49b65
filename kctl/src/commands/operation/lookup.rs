//! Turns what the user typed into the id of an operation or a batch: a whole id, a plugin's name,
//! the start of an id, or the number of a change.
//!
//! A batch is the set of operations of one command with several plugins.

use std::collections::BTreeMap;

use kctl_client::output::remember_changes;
use kctl_client::query::fetch_operations;
use kctl_client::request::group_name;
use kctl_client::{CommandContext, CommandOutcome};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::{ListOperationsRequest, OperationView};
use kctl_protocol::suggestion::SuggestedCommand;

use crate::cli::OperationName;

/// A shorter prefix is probably a typo or an empty shell variable.
const MIN_PREFIX: usize = 4;
const CANDIDATES_SHOWN: usize = 10;

/// What the command does with the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A plugin without a running operation stands for its newest one.
    Read,
    /// A plugin without a running operation is an error.
    Change,
}

/// # Errors
/// `OPERATION_NOT_FOUND`, also if several match; `OPERATION_ENDED`; those of the call.
pub(crate) async fn resolve(
    ctx: &CommandContext,
    name: &OperationName,
    purpose: Purpose,
) -> CommandOutcome<String> {
    let argument = name.id.as_str();
    if let Ok(id) = uuid::Uuid::parse_str(argument) {
        return Ok(id.to_string());
    }

    // In a large fleet the ended operations are many megabytes, so they are fetched only if no
    // running one has the name.
    let all_request = ListOperationsRequest {
        limit: u32::MAX,
        ..ListOperationsRequest::default()
    };
    let running_request = ListOperationsRequest {
        running: true,
        ..all_request.clone()
    };
    let is_in_group =
        |view: &OperationView| name.group.as_ref().is_none_or(|group| *group == view.group);
    let mut running = fetch_operations(ctx, running_request).await?;
    running.retain(is_in_group);
    let candidates = running
        .iter()
        .filter(|view| changes_plugin(view, argument))
        .map(|view| (view.id.as_str(), summarize(view)));
    if let Some(id) = pick_unique(argument, candidates.collect())? {
        return Ok(id);
    }

    let mut all = fetch_operations(ctx, all_request).await?;
    all.retain(is_in_group);
    // An error's hint then names the change of the plugin's newest operation, instead of its id.
    remember_changes(all.iter().find(|view| changes_plugin(view, argument)));
    let by_name = resolve_among(&all, argument, purpose);
    // The number of a change comes last, because a plugin's name or the start of an id may consist
    // of digits too. Scripts rely on those.
    if by_name.is_err()
        && let Ok(number) = argument.parse()
    {
        let group = group_name(name.group.as_deref().unwrap_or_default());
        return Ok(find_in_change(&all, group, number)?);
    }
    Ok(by_name?)
}

/// The newest operation of the change, or its batch. Earlier steps of the change have ended. `all`
/// has the newest first. An operation without a change has the number 0, which must not match.
fn find_in_change(all: &[OperationView], group: &str, number: u32) -> Result<String, Fault> {
    let Some(view) = all
        .iter()
        .find(|view| view.group == group && view.change == number && number != 0)
    else {
        let message =
            format!("group {group} has no change {number} that installs or removes a plugin");
        return Err(Fault::new(Code::OPERATION_NOT_FOUND, message)
            .hint(SuggestedCommand::new("history").group(group)));
    };
    Ok(view.batch_or_id().to_owned())
}

/// `all` has the newest operation first. A name comes before a prefix, because a plugin may be
/// called `cafe`, which is also valid as the start of an id.
fn resolve_among(all: &[OperationView], argument: &str, purpose: Purpose) -> Result<String, Fault> {
    if let Some(newest) = all.iter().find(|view| changes_plugin(view, argument)) {
        if purpose == Purpose::Change && newest.has_ended() {
            let message = format!(
                "{argument} has no running operation; its newest has ended as {}",
                newest.phase
            );
            return Err(Fault::new(Code::OPERATION_ENDED, message)
                .hint(format!("kctl operation status {}", newest.id)));
        }
        return Ok(newest.id.clone());
    }

    let prefix = argument.to_ascii_lowercase();
    pick_unique(argument, find_by_prefix(all, &prefix))?.ok_or_else(|| {
        Fault::new(
            Code::OPERATION_NOT_FOUND,
            format!("there is no operation {argument:?}"),
        )
        .hint(format!(
            "give the number of a change, a plugin's name, \
             or at least {MIN_PREFIX} characters of an id from kctl operation list"
        ))
    })
}

/// The ids of operations and batches that start with `prefix`, each with its description.
fn find_by_prefix<'a>(all: &'a [OperationView], prefix: &str) -> BTreeMap<&'a str, String> {
    if prefix.len() < MIN_PREFIX {
        return BTreeMap::new();
    }
    let operations = all.iter().map(|view| (view.id.as_str(), summarize(view)));
    let batches = all
        .iter()
        .map(|view| (view.batch.as_str(), "a batch".to_owned()));
    operations
        .chain(batches)
        .filter(|(id, _)| id.starts_with(prefix))
        .collect()
}

fn changes_plugin(view: &OperationView, plugin: &str) -> bool {
    view.plugins.iter().any(|name| name == plugin)
}

fn summarize(view: &OperationView) -> String {
    format!(
        "{} {} {} in group {}, {}",
        view.verb(),
        view.plugins.join(","),
        view.version,
        view.group,
        view.phase
    )
}

/// Returns the id of the only candidate, and fails if there are several. `candidates` maps each id
/// to its description.
fn pick_unique(
    argument: &str,
    candidates: BTreeMap<&str, String>,
) -> Result<Option<String>, Fault> {
    if candidates.len() <= 1 {
        return Ok(candidates.into_keys().next().map(str::to_owned));
    }

    let mut message = format!(
        "{argument:?} is ambiguous; it matches {} ids:",
        candidates.len()
    );
    message.extend(
        candidates
            .iter()
            .take(CANDIDATES_SHOWN)
            .map(|(id, what)| format!("\n    {id}  {what}")),
    );
    if candidates.len() > CANDIDATES_SHOWN {
        message.push_str("\n    …");
    }
    Err(Fault::new(Code::OPERATION_NOT_FOUND, message)
        .hint("give one of the ids; kctl operation list shows all"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended_operation(id: &str, plugin: &str, batch: &str) -> OperationView {
        OperationView {
            id: id.into(),
            plugins: vec![plugin.into()],
            batch: batch.into(),
            phase: "Succeeded".into(),
            ..OperationView::default()
        }
    }

    #[test]
    fn a_name_wins_over_a_prefix_and_a_batch_counts_once() {
        let all = [
            ended_operation("cafe1", "one", "beef0"),
            ended_operation("cafe2", "two", "beef0"),
            ended_operation("dddd3", "cafe", ""),
        ];
        let read =
            |argument| resolve_among(&all, argument, Purpose::Read).map_err(|fault| fault.code);

        assert_eq!(read("cafe").as_deref(), Ok("dddd3"));
        assert_eq!(read("CAFE2").as_deref(), Ok("cafe2"));
        assert_eq!(read("beef").as_deref(), Ok("beef0"));
        assert_eq!(read("ddd"), Err(Code::OPERATION_NOT_FOUND));
        assert_eq!(read(""), Err(Code::OPERATION_NOT_FOUND));
    }
}
