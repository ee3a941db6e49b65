//! Undo: an install of an earlier revision, which also restores the configurations that the last removal deleted.

use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::operation_id::OperationId;
use kctl_shared::plural;
use kctl_shared::proto::v1;

use super::install::install_revision;
use super::{Decision, hybrid, known, purpose, request};
use crate::state::history::{Revision, taken_away};
use crate::state::model::{ClusterState, Group, Target};
use crate::state::operation::{Operation, OperationKind, Phase, Step, StepKind};
use crate::views::ViewSources;

/// The revision with number `to`; with 0, the one before the newest. A removal's own revision holds what it removed.
///
/// `removal`: the hint for an undo that would have to remove the plugin.
fn meant<'a>(
    history: &'a [Revision],
    plugin: &str,
    to: u32,
    removal: &str,
) -> Result<&'a Revision, Fault> {
    let newest = history.last().ok_or_else(|| {
        Fault::new(Code::NOTHING_TO_UNDO, format!("{plugin} has no history"))
            .hint("kctl plugin list")
    })?;
    let found = match to {
        0 if newest.is_removal() => return Ok(newest),
        0 => history.iter().rev().nth(1).ok_or_else(|| {
            let message = format!(
                "{plugin} has no revision before {}; only a removal takes its install back",
                newest.number
            );
            Fault::new(Code::NOTHING_TO_UNDO, message).hint(removal)
        })?,
        to => history.iter().find(|r| r.number == to).ok_or_else(|| {
            Fault::new(
                Code::REVISION_NOT_FOUND,
                format!("{plugin} has no revision {to}, or it is no longer kept"),
            )
            .hint(format!("kctl plugin history {plugin}"))
        })?,
    };
    if found.is_removal() && found.number != newest.number {
        let message = format!("revision {} is a removal of {plugin}", found.number);
        return Err(Fault::new(Code::UNDO_REMOVES, message).hint(removal));
    }
    Ok(found)
}

pub(crate) fn undo(s: ViewSources<'_>, r: &v1::UndoRequest) -> Result<Decision, Fault> {
    let state = s.state;
    let body = request::body_hash(r);
    let id = request::request_id(&r.request_id)?;
    if let Some(known) = known(state, &id, &body)? {
        return Ok(known);
    }

    let plugin = request::plugin(&r.plugin)?;
    let group = request::group(&r.group)?;
    let record = state.groups.get(&group).cloned().unwrap_or_default();
    let history = record
        .history
        .get(&plugin)
        .map(Vec::as_slice)
        .unwrap_or_default();
    let wanted = meant(
        history,
        &r.plugin,
        r.to,
        &hybrid::how_to_remove(&s, &group, &plugin),
    )?;
    let installed = wanted.installed();

    let request = v1::InstallRequest {
        request_id: r.request_id.clone(),
        plugin: r.plugin.clone(),
        digest: installed.release.to_string(),
        version: wanted.version.clone(),
        group: r.group.clone(),
        target: r.target.clone(),
        policy: r.policy.clone(),
        reason: r.reason.clone(),
        // The user asked to go back, and this release was allowed when it was installed.
        allow_downgrade: true,
        force_config: r.force_config,
        allow_shadow: true,
        dry_run: r.dry_run,
        method: installed.method.name().into(),
        place: installed.method.place().into(),
        make: installed.method.makes(),
        adopt: false,
        set_nginx: Some(installed.set_nginx),
        signature: String::new(),
        architectures: Vec::new(),
    };

    let decision = install_revision(s, &request, Some(wanted.number))?;
    let Decision::Start(mut operation) = decision else {
        return Ok(decision);
    };

    // Store the hash of the undo request, not that of the derived install: a retry is compared with it above.
    operation.request_body = body;

    attach(state, &record, &mut operation)?;
    Ok(Decision::Start(operation))
}

/// A running operation that locks a plugin while clients suffer.
pub(crate) enum Obstacle {
    /// It does the harm, so its abort is the undo.
    Harmful(OperationId),
    /// The undo begins after its abort.
    InTheWay(OperationId),
    /// It is past its last step, so the undo begins after its end.
    Ending(OperationId),
}

/// The operation that an undo aborts. Without visible harm, an undo leaves other people's operations alone.
pub(crate) fn obstacle_to_undo(
    s: ViewSources<'_>,
    r: &v1::UndoRequest,
) -> Result<Option<Obstacle>, Fault> {
    let plugin = request::plugin(&r.plugin)?;
    let group = request::group(&r.group)?;
    let Some(running) = s.state.operation_on(&group, &plugin) else {
        return Ok(None);
    };
    let (harmed, _) = purpose::split_by_harm(s, running);
    let is_retry = s.state.requests.contains_key(&r.request_id);
    if r.dry_run || is_retry || harmed.is_empty() || running.policy.purpose.goes_back() {
        return Ok(None);
    }

    if running.current().is_none() && running.phase == Phase::Progressing {
        return Ok(Some(Obstacle::Ending(running.id.clone())));
    }

    let has_loaded = |node| {
        s.fleet
            .status(node)?
            .plugins
            .get(&plugin)?
            .loaded
            .as_ref()
            .map(|release| release.digest == running.release)
    };
    let is_cause = running.kind == OperationKind::Remove
        || harmed.iter().all(|node| has_loaded(node) == Some(true));
    if r.to == 0 && (is_cause || running.phase == Phase::RollingBack) {
        return Ok(Some(Obstacle::Harmful(running.id.clone())));
    }

    // An undo that is going to be rejected must abort nothing.
    let mut unlocked = s.state.clone();
    if let Some(entry) = unlocked
        .groups
        .get_mut(&group)
        .and_then(|group| group.plugins.get_mut(&plugin))
    {
        entry.operation = None;
    }
    undo(
        ViewSources {
            state: &unlocked,
            ..s
        },
        r,
    )?;
    Ok(Some(Obstacle::InTheWay(running.id.clone())))
}

/// Adds the step that restores configurations, if there are any to restore.
fn attach(state: &ClusterState, group: &Group, operation: &mut Operation) -> Result<(), Fault> {
    let Some(removal) = taken_away(group, &operation.plugin) else {
        return Ok(());
    };
    operation.entities.clone_from(&removal.entities);
    operation.saved.clone_from(&removal.saved);
    if !state.has_to_attach(operation) {
        operation.entities.clear();
        operation.saved.clear();
        return Ok(());
    }
    let covers = |target: &Target| {
        state
            .staying_in(&operation.group)
            .all(|(node, _)| target.includes(node))
    };
    if !covers(&operation.target) {
        let message = format!(
            "this also restores {} of {}, so every node of group {} must get the plugin",
            plural::count(operation.entities.len(), "configuration"),
            operation.plugin,
            operation.group
        );
        return Err(Fault::new(Code::PARTIAL_UNDO, message).hint("use --all-nodes"));
    }
    operation.steps.push(Step::new(StepKind::Attach, 0, []));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::operation::OperationKind;
    use kctl_shared::digest::Digest;
    use kctl_shared::operation_id::OperationId;

    fn revision(number: u32, kind: OperationKind) -> Revision {
        Revision {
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
        let of = |kinds: &[OperationKind]| -> Vec<_> {
            kinds
                .iter()
                .zip(4..)
                .map(|(k, n)| revision(n, *k))
                .collect()
        };
        for (kinds, to, expected) in [
            (&[Install, Upgrade][..], 0, Ok(4)),
            (&[Install, Upgrade, Upgrade], 0, Ok(5)),
            (&[Install, Upgrade, Upgrade], 4, Ok(4)),
            (&[Install, Remove], 0, Ok(5)),
            (&[Remove], 0, Ok(4)),
            (&[Install, Remove], 4, Ok(4)),
            (&[Install], 0, Err(Code::NOTHING_TO_UNDO)),
            (&[], 0, Err(Code::NOTHING_TO_UNDO)),
            (&[Install, Upgrade], 3, Err(Code::REVISION_NOT_FOUND)),
            (&[Install, Remove, Install], 0, Err(Code::UNDO_REMOVES)),
            (&[Install, Remove, Install], 5, Err(Code::UNDO_REMOVES)),
        ] {
            let history = of(kinds);
            let found = meant(&history, "golden", to, "");
            let found = found.as_ref().map(|r| r.number).map_err(|f| f.code.clone());
            assert_eq!(found, expected, "{kinds:?} {to}");
        }
    }
}
