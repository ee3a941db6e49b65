//! Validates the step of an undo that returns a plugin to a former release, and builds its
//! operation.
//!
//! An undo installs the release of an earlier revision in the plugin's history. It also restores
//! the plugin's configurations in Kong, if the last removal deleted any.
//!
//! A running operation locks the plugin. If it is a dry run, or traffic shows harm to clients, the
//! undo does not fail on that lock: [`obstacle_to_undo`] says how to get past the operation.

mod obstacle;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::{GroupName, PluginName};
use kctl_protocol::plural;
use kctl_protocol::proto::v1;
use kctl_protocol::suggestion::SuggestedCommand;
use kctl_state::state::changes::harm::find_rescue;
use kctl_state::state::history::{HistoryEntry, find_undo_target, last_removal_with_entities};
use kctl_state::state::model::{ClusterState, Group};
use kctl_state::state::operation::{Operation, OperationStep, StepKind};
use kctl_views::ViewSources;

use crate::install::install_revision;
use crate::{Decision, hybrid, recognize_retry, request};

pub use self::obstacle::{BlockingOperation, obstacle_to_undo};

/// The value of `UndoRequest::to` for the revision before the newest. Real numbers begin at 1.
pub(crate) const UNSPECIFIED: u32 = 0;

/// Decides on an undo, by turning it into the request that installs the earlier revision.
pub fn undo(sources: ViewSources<'_>, request: &v1::UndoRequest) -> Result<Decision, Fault> {
    let state = sources.state;
    let body_hash = request::body_hash(request);
    let id = request::parse_request_id(&request.request_id)?;
    if let Some(decision) = recognize_retry(state, &id, &body_hash)? {
        return Ok(decision);
    }

    let plugin = request::parse_plugin(&request.plugin)?;
    let group = request::parse_group(&request.group)?;
    let record = state.groups.get(&group).cloned().unwrap_or_default();
    let history = record
        .history
        .get(&plugin)
        .map(Vec::as_slice)
        .unwrap_or_default();
    let revision = find_revision(
        history,
        &request.plugin,
        request.to,
        &hybrid::removal_hint(&sources, &group, &plugin),
    )?;

    ensure_not_pruned(state, &group, &plugin, revision)?;
    // A rescue is an undo that ended harm. Only an explicit target may bring its release back.
    let has_harmed = find_rescue(state, &record, &plugin, revision.release).is_some();
    if has_harmed && request.to == UNSPECIFIED {
        return Err(return_to_harm(&plugin, revision));
    }
    let install_request = to_install_request(request, revision);
    let decision = install_revision(sources, &install_request, Some(revision.number))?;
    let Decision::Start(mut operation) = decision else {
        return Ok(decision);
    };

    // Store the hash of the undo request, not that of the derived install: a retry is compared with
    // it above.
    operation.request_body = body_hash;

    add_attach_step(state, &record, &mut operation)?;
    Ok(Decision::Start(operation))
}

/// Finds the revision to restore: number `to`, or by default the one before the newest. If the
/// newest is a removal, it is itself the default, because it names the release that was removed.
///
/// `removal_hint`: the hint for an undo that would have to remove the plugin.
fn find_revision<'a>(
    history: &'a [HistoryEntry],
    plugin: &str,
    to: u32,
    removal_hint: &str,
) -> Result<&'a HistoryEntry, Fault> {
    let newest = history.last().ok_or_else(|| {
        Fault::new(Code::NOTHING_TO_UNDO, format!("{plugin} has no history"))
            .hint("kctl plugin list")
    })?;
    let revision = match to {
        UNSPECIFIED => find_undo_target(history).ok_or_else(|| {
            let message =
                format!("{plugin} has no former release; only a removal takes its install back");
            Fault::new(Code::NOTHING_TO_UNDO, message).hint(removal_hint)
        })?,
        number => find_by_number(history, plugin, number)?,
    };
    // Going back to an earlier removal would remove the plugin, but an undo only installs.
    // The newest removal is different: undoing it installs the release that it removed.
    if revision.is_removal() && revision.number != newest.number {
        let message = format!("{plugin} was not installed before its last install");
        return Err(Fault::new(Code::UNDO_REMOVES, message).hint(removal_hint));
    }
    Ok(revision)
}

fn find_by_number<'a>(
    history: &'a [HistoryEntry],
    plugin: &str,
    number: u32,
) -> Result<&'a HistoryEntry, Fault> {
    if let Some(revision) = history.iter().find(|revision| revision.number == number) {
        return Ok(revision);
    }
    let message = format!("kctl no longer keeps the former release of {plugin}");
    let hint = format!("kctl history --plugin {plugin}");
    Err(Fault::new(Code::REVISION_NOT_FOUND, message).hint(hint))
}

fn ensure_not_pruned(
    state: &ClusterState,
    group: &GroupName,
    plugin: &PluginName,
    revision: &HistoryEntry,
) -> Result<(), Fault> {
    if !state.releases.contains_key(&revision.release) {
        let message = format!("{plugin} {} was pruned", revision.version);
        let history = SuggestedCommand::new("history")
            .arg("--plugin")
            .arg(plugin)
            .group(group);
        let hint =
            format!("install it from its sources, or choose another change for --to: {history}");
        return Err(Fault::new(Code::ARTIFACT_NOT_FOUND, message).hint(hint));
    }
    Ok(())
}

fn return_to_harm(plugin: &PluginName, revision: &HistoryEntry) -> Fault {
    let message = format!(
        "{plugin} {} was taken back because it harmed clients",
        revision.version
    );
    Fault::new(Code::UNDO_RETURNS_TO_HARM, message)
        .hint("to return to it anyway, install it with --accept harm")
}

fn to_install_request(request: &v1::UndoRequest, revision: &HistoryEntry) -> v1::InstallRequest {
    let installed = revision.installed();
    v1::InstallRequest {
        request_id: request.request_id.clone(),
        plugin: request.plugin.clone(),
        digest: installed.release.to_string(),
        version: revision.version.clone(),
        group: request.group.clone(),
        target: request.target.clone(),
        policy: request.policy.clone(),
        reason: request.reason.clone(),
        // The user asked to go back, and this release was allowed when it was installed.
        allow_downgrade: true,
        allow_shadow: true,
        force_config: request.force_config,
        force_migrations: request.force_migrations,
        dry_run: request.dry_run,
        method: installed.method.name().into(),
        place: installed.method.directory().into(),
        make: installed.method.uses_make(),
        set_nginx: Some(installed.set_nginx),
        ..Default::default()
    }
}

/// Adds the step `Attach`, which re-creates the configurations that the last removal deleted.
fn add_attach_step(
    state: &ClusterState,
    group: &Group,
    operation: &mut Operation,
) -> Result<(), Fault> {
    let Some(removal) = last_removal_with_entities(group, &operation.plugin) else {
        return Ok(());
    };

    let restoring_operation = Operation {
        entities: removal.entities.clone(),
        saved: removal.saved.clone(),
        ..operation.clone()
    };
    // In a group without a database, the removal deleted nothing that could be restored.
    if !state.must_recreate_entities(&restoring_operation) {
        return Ok(());
    }
    *operation = restoring_operation;

    // A Kong cannot reload without a plugin that has configurations. So every node that stays in
    // the group needs the plugin.
    let targets_whole_group = state
        .staying_nodes_of(&operation.group)
        .all(|(node, _)| operation.target.includes(node));
    if !targets_whole_group {
        let message = format!(
            "this also restores {} of {}, so every node of group {} must get the plugin",
            plural::count(operation.entities.len(), "configuration"),
            operation.plugin,
            operation.group
        );
        return Err(Fault::new(Code::PARTIAL_UNDO, message).hint("use --all-nodes"));
    }
    // This step is no wave and lists no nodes: one node does it for the whole group.
    let no_wave = 0;
    operation
        .steps
        .push(OperationStep::new(StepKind::Attach, no_wave, []));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_protocol::digest::Digest;
    use kctl_protocol::operation_id::OperationId;
    use kctl_state::state::operation::OperationKind;
    use kctl_state::state::target::Target;

    fn revision(number: u32, kind: OperationKind) -> HistoryEntry {
        HistoryEntry {
            number,
            kind,
            undo_to: None,
            release: Digest::of(&number.to_be_bytes()),
            version: format!("{number}.0.0"),
            method: Default::default(),
            set_nginx: false,
            target: Target::AllNodes,
            at: Default::default(),
            operation: OperationId::default(),
            reason: String::new(),
            entities: Default::default(),
            saved: Vec::new(),
        }
    }

    #[test]
    fn without_a_number_the_revision_before_the_newest_is_restored() {
        use OperationKind::{Install, Remove, Upgrade};
        let history_from_revision_4 = |kinds: &[OperationKind]| -> Vec<_> {
            kinds
                .iter()
                .zip(4..)
                .map(|(kind, number)| revision(number, *kind))
                .collect()
        };
        // The revisions of each history have the numbers 4, 5 and 6. `Ok` has the restored number.
        for (kinds, to, expected) in [
            (&[Install, Upgrade][..], UNSPECIFIED, Ok(4)),
            (&[Install, Upgrade, Upgrade], UNSPECIFIED, Ok(5)),
            (&[Install, Upgrade, Upgrade], 4, Ok(4)),
            (&[Install, Remove], UNSPECIFIED, Ok(5)),
            (&[Remove], UNSPECIFIED, Ok(4)),
            (&[Install, Remove], 4, Ok(4)),
            (&[Install], UNSPECIFIED, Err(Code::NOTHING_TO_UNDO)),
            (&[], UNSPECIFIED, Err(Code::NOTHING_TO_UNDO)),
            (&[Install, Upgrade], 3, Err(Code::REVISION_NOT_FOUND)),
            (
                &[Install, Remove, Install],
                UNSPECIFIED,
                Err(Code::UNDO_REMOVES),
            ),
            (&[Install, Remove, Install], 5, Err(Code::UNDO_REMOVES)),
        ] {
            let history = history_from_revision_4(kinds);
            let found = find_revision(&history, "golden", to, "");
            let found = found
                .as_ref()
                .map(|revision| revision.number)
                .map_err(|f| f.code.clone());
            assert_eq!(found, expected, "{kinds:?} {to}");
        }
    }
}
