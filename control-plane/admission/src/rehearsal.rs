//! Decides whether an install is rehearsed, and builds the operation of `--dry-run --rehearse`.
//!
//! That dry run is an operation, so the cluster cleans up after it even if its client has gone.
//!
//! A rehearsal sends the same requests through the former and the new release, in temporary Kongs
//! on one node. It is part of the step that tests a release.

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_rollout::rehearsal::{choose_node, runs_former_release};
use kctl_rollout::runbook;
use kctl_state::state::operation::{OnFailure, Operation, Preflight, RehearsalState, TrafficCheck};
use kctl_views::ViewSources;

use crate::Decision;

/// Decides whether the operation's rehearsal is due, or is skipped with a reason that the user
/// sees. Returns `None` if rehearsals do not apply to the operation, as for a first install.
pub(super) fn decide(sources: ViewSources<'_>, operation: &Operation) -> Option<RehearsalState> {
    let policy = &operation.policy;
    // False with `--no-traffic-check`, and when the install replaces a release that harms traffic.
    let is_checked_on_traffic = policy.traffic == TrafficCheck::Enforce;
    let is_undo = operation.undo_to.is_some();
    let is_expected = is_checked_on_traffic && !is_undo && replaces_other_code(sources, operation);
    if !is_expected {
        return None;
    }
    Some(if policy.purpose.goes_back() {
        RehearsalState::skipped("it is a downgrade")
    } else if policy.preflight == Preflight::Parse {
        RehearsalState::skipped("--preflight parse starts no scratch Kong")
    } else {
        RehearsalState::Due
    })
}

/// Whether the nodes run other code of the plugin now, with which a rehearsal can compare.
fn replaces_other_code(sources: ViewSources<'_>, operation: &Operation) -> bool {
    if let Some(previous) = operation.previous {
        return previous != operation.release;
    }
    // `--replace` takes over a copy that was installed by hand.
    operation.adopt
        && operation
            .nodes()
            .iter()
            .filter_map(|node| sources.fleet.status(node))
            .any(|status| runs_former_release(operation, status))
}

/// Turns an upgrade into an operation that only rehearses it.
pub(super) fn reduce_to_rehearsal(
    sources: ViewSources<'_>,
    operation: &mut Operation,
    is_dry_run: bool,
) -> Result<(), Fault> {
    if !is_dry_run {
        return Err(
            Fault::new(Code::INVALID_OPERATION, "rehearse needs dry_run")
                .hint("set both, or neither: a real upgrade is rehearsed anyway"),
        );
    }
    ensure_rehearsal_can_begin(sources, operation)?;

    let nodes = operation.nodes();
    let no_other_operations = &[];
    let node = choose_node(
        sources.state,
        sources.fleet,
        sources.now,
        operation,
        no_other_operations,
        nodes.iter(),
    )
    .map_err(|obstacle| cannot_rehearse(operation, obstacle.reason()))?;

    operation.steps = runbook::rehearse(node);
    let policy = &mut operation.policy;
    policy.rehearsal_only = true;
    // Boot a scratch Kong on this node, as the first wave of a real upgrade would.
    policy.preflight = Preflight::Boot;
    // A pause would keep the plugin locked.
    policy.on_failure = OnFailure::Rollback;
    Ok(())
}

/// Checks that [`decide`] has planned a rehearsal, and that nobody has put the group on hold.
fn ensure_rehearsal_can_begin(
    sources: ViewSources<'_>,
    operation: &Operation,
) -> Result<(), Fault> {
    let Some(rehearsal) = &operation.rehearsal else {
        let reason = if replaces_other_code(sources, operation) {
            "this install is not checked on traffic"
        } else {
            "there is no former release to compare with"
        };
        return Err(cannot_rehearse(operation, reason));
    };
    // Only a skipped rehearsal has a report this early. Its `gaps` say why nothing was tested.
    if let Some(report) = rehearsal.report()
        && let Some(gap) = report.gaps.first()
    {
        return Err(cannot_rehearse(operation, &gap.reason));
    }
    let group = &operation.group;
    if sources.state.is_group_held(group) {
        return Err(
            cannot_rehearse(operation, &format!("group {group} is held"))
                .hint(format!("when that is over: kctl group unhold {group}")),
        );
    }
    Ok(())
}

fn cannot_rehearse(operation: &Operation, reason: &str) -> Fault {
    let plugin = &operation.plugin;
    let message = format!("kctl cannot rehearse {plugin}, because {reason}");
    Fault::new(Code::NOTHING_TO_REHEARSE, message)
        .hint("to run the plugin alone: kctl plugin try PATH")
}

/// Moves the dry runs of a command for several plugins to one node, if any node can rehearse them
/// all. That also finds the failures that occur only when the new releases run together.
pub fn gather_dry_runs(sources: ViewSources<'_>, decisions: &mut [Decision]) {
    let dry_runs: Vec<_> = decisions
        .iter_mut()
        .filter_map(|decision| match decision {
            Decision::Start(operation) if operation.policy.rehearsal_only => Some(operation),
            _ => None,
        })
        .collect();
    // The loop changes each operation while it reads the others.
    let copies: Vec<_> = dry_runs.iter().map(|run| Operation::clone(run)).collect();
    for operation in dry_runs {
        let siblings: Vec<_> = copies
            .iter()
            .filter(|other| other.id != operation.id)
            .collect();
        let group = operation.group.clone();
        let targets = sources
            .state
            .staying_nodes_of(&group)
            .map(|(node, _)| node)
            .filter(|node| operation.target.includes(node));
        // `choose_node` prefers a node that can rehearse the siblings too.
        let choice = choose_node(
            sources.state,
            sources.fleet,
            sources.now,
            operation,
            &siblings,
            targets,
        );
        // If no node fits, the dry run keeps the one that `reduce_to_rehearsal` chose.
        if let Ok(node) = choice {
            operation.steps = runbook::rehearse(node);
        }
    }
}
