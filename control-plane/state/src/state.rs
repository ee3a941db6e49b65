//! The replicated state and the one function that changes it.
//!
//! [`apply`] is pure, deterministic and total: no clock, no randomness, no environment, no I/O, no
//! hash-map order. Time and ids arrive in the command. Each handler checks first and mutates
//! afterwards, so a [`Rejection`] changes nothing.
//!
//! [`stored`] has the types that go to disk. The other modules have the handlers, one for each
//! family of commands. Three things recur in them:
//!
//! - The leader decides on a state that may be out of date by the time of `apply`. So a command
//!   names what it was based on, and its handler rejects it as `SUPERSEDED` if that has changed.
//! - A handler that may change a node's desired state calls `mark_specs_changed`.
//! - `at.grant()` is the command's position in the log. It marks a permission for a node to act,
//!   and only a report that quotes this *grant* counts as an answer.

pub mod access;
pub mod audit;
pub mod batch;
pub mod changes;
pub mod churn;
pub mod clock;
pub mod configs;
pub mod ephemeral;
pub mod format_migration;
pub mod invariants;
pub mod maintenance;
pub mod members;
pub mod migrations;
pub mod pruning;
pub mod rejections;
mod rollback;
pub mod sealing;
pub mod stored;

mod catalogue;
mod cursor;
mod entities;
pub mod entity_queue;
pub mod fence;
pub mod grouping;
pub mod history;
pub mod installed;
mod interning;
pub mod intervene;
pub mod leftovers;
mod lifecycle;
mod pin;
pub mod progress;
mod registration;
mod rehearsal;
mod restored;
mod step_nodes;

use audit::AuditDraft;
pub use audit::{CONTROL_PLANE, affects_only_group};
pub use catalogue::{ensure_no_conflict, ensure_same_content, ensure_signed, find_conflict};
pub use command::{Command, Event, LogStamp, Rejection};
pub use model::{ClusterState, SealingKey};
pub use pin::ensure_not_pinned;
pub use registration::plan_registration;
pub use restored::restore_from_backup;
pub use stored::{command, model, operation, target, window};

/// Applies one committed command. All guards are checked here, not only before proposing: if the
/// state has changed in between, the command is rejected.
///
/// # Errors
/// A [`Rejection`] with a stable code; the state is unchanged.
pub fn apply(
    state: &mut ClusterState,
    at: LogStamp,
    command: Command,
) -> Result<Vec<Event>, Rejection> {
    apply_by(state, at, CONTROL_PLANE, command)
}

/// Like [`apply`], with `who` as the author in the audit log. Every command that changes something
/// leaves a record, unless it is only about an ephemeral node, such as a container.
///
/// # Errors
/// As [`apply`].
pub fn apply_by(
    state: &mut ClusterState,
    at: LogStamp,
    who: &str,
    command: Command,
) -> Result<Vec<Event>, Rejection> {
    format_migration::ensure_not_pending(state, &command)?;
    // A former leader's entry may arrive late.
    let at = LogStamp {
        proposed_at: at.proposed_at.max(state.clock),
        ..at
    };

    // A command whose effect is already in the state counts as a retry, and gets no audit record.
    // So the records must be drafted before the handler runs.
    let drafts = audit::draft_records(state, &command);
    execute(state, at, who, command, drafts)
}

/// Runs the command's handler. If that accepts it, `drafts` become its audit records.
fn execute(
    state: &mut ClusterState,
    at: LogStamp,
    who: &str,
    command: Command,
    drafts: Vec<AuditDraft>,
) -> Result<Vec<Event>, Rejection> {
    // Only an audited command can start an operation or a revision of configurations.
    let is_audited = !drafts.is_empty();
    if is_audited {
        // Reject a step of an `apply` or an undo that was stopped meanwhile.
        changes::ensure_not_stopped(state, &command)?;
    }
    let events = run_handler(state, at, who, command)?;
    if is_audited {
        // Enter new operations and revisions into their group's list of changes.
        changes::record_parts(state, who, &events);
    }
    conclude(state, at, who, &events, drafts);
    Ok(events)
}

/// Does what follows every accepted command.
fn conclude(
    state: &mut ClusterState,
    at: LogStamp,
    who: &str,
    events: &[Event],
    drafts: Vec<AuditDraft>,
) {
    // Ephemeral nodes come and go. If the current step of an install has lost all its nodes, give
    // it others.
    churn::refill_empty_steps(state, at);
    // The command may have changed the order in which a node works on plugin configurations.
    entity_queue::mark_reordering(state, at, events);
    configs::note_offers(state, at);

    // Only an accepted command moves the clock and leaves audit records.
    state.clock = at.proposed_at;
    // The very first command also writes the audit record of the cluster's founding.
    members::record_founding(state, at);
    let at = state.wall_stamp(at);
    for draft in drafts {
        state.audit.append(at, who, draft);
    }
}

fn run_handler(
    state: &mut ClusterState,
    at: LogStamp,
    who: &str,
    command: Command,
) -> Result<Vec<Event>, Rejection> {
    match command {
        Command::RegisterNode {
            node,
            group,
            nonce,
            boot,
            facts,
        } => registration::register_node(state, at, node, group, nonce, boot, facts),
        Command::RegisterRelease { release } => catalogue::register_release(state, at, release),
        Command::PruneReleases {
            plugin,
            releases,
            gives_up_undo,
            reason: _,
        } => pruning::prune(state, &plugin, &releases, gives_up_undo),
        Command::PruneBatch {
            record,
            gives_up_undo,
            reason: _,
        } => pruning::prune_batch(state, record, gives_up_undo),
        Command::StartOperation { operation } => {
            let other_plugins_in_same_reload = &[];
            lifecycle::start(state, at, *operation, other_plugins_in_same_reload)
        }
        Command::StartBatch { operations } => batch::start(state, at, operations),
        Command::StartChange {
            group,
            change,
            undone_parts,
        } => changes::start(state, at, who, &group, *change, undone_parts),
        Command::AdvanceChange {
            group,
            change,
            step,
            failure,
            way_back,
        } => changes::advance(state, at, &group, change, step, failure, way_back),
        Command::Dispatch {
            operation,
            step,
            nodes,
        } => progress::dispatch(state, at, &operation, step, nodes),
        Command::AssignRehearsal {
            operation,
            step,
            node,
        } => rehearsal::assign(state, at, &operation, step, node),
        Command::ConcludeRehearsal {
            operation,
            step,
            rehearser,
            report,
        } => rehearsal::conclude(state, at, &operation, step, rehearser, report),
        Command::Settle {
            operation,
            step,
            verdicts,
            starts,
        } => progress::settle(state, at, &operation, step, verdicts, starts),
        Command::AdvanceCursor {
            operation,
            from,
            summary,
            checked,
            traffic_notes,
            scanned,
        } => {
            let traffic = progress::CheckedTraffic {
                sentence: checked,
                notes: traffic_notes,
            };
            progress::advance(state, at, &operation, from, summary, traffic, scanned)
        }
        Command::Reroute {
            operation,
            from,
            phase,
            error,
            steps,
        } => progress::reroute(state, at, &operation, from, phase, error, steps),
        Command::AssignApplier {
            operation,
            node,
            replaces,
        } => entities::assign_applier(state, at, &operation, node, replaces),
        Command::RecordEntities {
            operation,
            step,
            entities,
            saved,
        } => entities::record(state, at, &operation, step, entities, saved),
        Command::ConcludeAttach {
            operation,
            from,
            refused,
            summary,
        } => entities::conclude_attach(state, at, &operation, from, refused, summary),
        Command::Pin {
            group,
            plugin,
            version,
        } => pin::pin(state, &group, &plugin, version),
        Command::MintSealingKey { key } => entities::mint_key(state, key),
        Command::FinishOperation {
            operation,
            phase,
            unserved,
        } => lifecycle::finish(state, at, &operation, phase, unserved),
        Command::FailVerifiedNodes {
            operation,
            step,
            failures,
        } => progress::fail_verified_nodes(state, at, &operation, step, failures),
        Command::Pause {
            operation,
            from,
            cause,
            failed_node,
        } => intervene::pause_by_policy(state, at, &operation, from, cause, failed_node),
        Command::Intervene {
            operation,
            request,
            reason,
            what,
        } => intervene::intervene(state, at, &operation, request, reason, what),
        Command::ForgetLeftover {
            group,
            plugin,
            node,
            answer,
        } => leftovers::forget(state, at, &group, &plugin, &node, answer),
        Command::AdmitMember {
            id,
            address,
            reason: _,
        } => members::admit(state, id, address),
        Command::DismissMember { id, reason: _ } => members::dismiss(state, id),
        Command::ApproveNode {
            node,
            epoch,
            reason: _,
        } => registration::approve(state, at, node, epoch),
        Command::ChangeNode {
            node,
            change,
            reason,
        } => maintenance::change_node(state, at, node, change, reason),
        Command::ChangeEphemeral { node, change } => ephemeral::change(state, at, node, change),
        Command::SetConfigs { group, revision } => configs::set(state, at, &group, *revision),
        Command::AssignConfigApplier {
            group,
            node,
            replaces,
        } => configs::assign(state, at, &group, node, replaces),
        Command::AmendConfigs { group, answer, set } => {
            configs::amend(state, at, &group, answer, set)
        }
        Command::ConcludeConfigs {
            group,
            answer,
            refused,
            except,
        } => configs::conclude(state, at, &group, answer, refused, &except),
        Command::ConcludeWatch {
            group,
            revision,
            outcome,
        } => configs::conclude_watch(state, at, &group, revision, outcome),
        Command::AcceptDenials {
            group,
            revisions,
            reason: _,
        } => format_migration::replay::accept_denials(state, group, &revisions),
        Command::RecordHealed {
            group,
            node,
            answer,
            healed,
        } => configs::record_healed(state, at, &group, node, answer, &healed),
        Command::ChangeGroup {
            group,
            change,
            reason,
        } => maintenance::change_group(state, at, &group, change, reason),
        Command::ChangeAccess { change, reason: _ } => {
            access::change(state, state.wall_stamp(at), *change)
        }
        Command::RecordClockLead { lead_ms } => Ok(clock::record_lead(state, at, lead_ms)),
        Command::Migrate { migration } => format_migration::migrate(state, at, &migration),
        Command::ChangeSealingKey {
            sealing,
            replaces,
            minted,
        } => sealing::change(state, sealing, replaces.as_deref(), minted),
    }
}
