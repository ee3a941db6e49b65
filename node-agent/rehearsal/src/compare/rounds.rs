//! Finds how the former and the new release differ for one request, a [`Case`]. The request may be
//! sent several times, and each time is a [`Round`].
//!
//! 1. If the request has another outcome, such as another status or a crash, that is the change.
//! 2. Otherwise its headers, bodies and upstream are compared, and what the plugin sends and logs.
//! 3. In both cases, a new error in a timer is a change too.
//!
//! A change lists its assumptions: the invented or missing parts of the rehearsal on which it may
//! depend, such as a stub's answer. A plugin may cache such an answer, so [`History`] carries
//! assumptions over from earlier requests. They are derived for one [`Aspect`] of the result: the
//! client's answer, an uncaught error, or whether the request reached the upstream (`Passage`).
//!
//! `upgrade.noise` holds what the former release does too: outcomes that vary by chance, and the
//! errors that it throws.

use kctl_protocol::rehearsal::{DifferenceKind, Severity};

use super::assumptions::{Assumption, Assumptions};
use super::evidence::{self, Aspect};
use super::findings::{Cause, Change, Quote};
use super::history::{History, has_need};
use super::outcome::{End, Outcome};
use super::outputs::{self, Side};
use super::upgrade::{Case, Round};
use super::{configs, errors, messages, severity};
use crate::run::{ClientResponse, Exchange, MissingPart};

/// The words of LuaJIT, nginx and Go for an allocation that has failed.
const OUT_OF_MEMORY: [&str; 3] = [
    "not enough memory",
    "memory allocation error",
    "runtime: out of memory",
];

pub(super) fn compare(case: &Case<'_>, history: &mut History) -> Vec<Change> {
    history.record(case);
    let mut changes = compare_outcomes(case, history);

    // If no outcome has changed, compare the details.
    if changes.is_empty()
        && let Some(&round) = case.rounds.first()
    {
        changes = messages::compare(case);
        changes.extend(compare_outputs(case));
        for change in &mut changes {
            let assumptions = history.assume(case, round, Aspect::Answer);
            change.assumptions.extend(assumptions);
            if change.severity == Severity::Warning {
                let denials = &history.former_denials;
                change.severity =
                    severity::rate(case, round, change.kind, &change.assumptions, denials);
            }
        }
    }

    for &round in &case.rounds {
        changes.extend(find_timer_error(case, round, history));
    }
    changes
}

/// Lists the changes of the rounds that end differently with the new release.
fn compare_outcomes(case: &Case<'_>, history: &mut History) -> Vec<Change> {
    let mut changes = Vec::new();
    for &round in &case.rounds {
        // `assume` also updates the history, so call it even if the round is skipped below.
        let of_new = history.assume(case, round, case.find_aspect(round.new));
        if explain_inconclusive(case, round).is_some() {
            continue;
        }
        for kind in list_kinds(case, round, &of_new) {
            let assumptions = match kind {
                DifferenceKind::Opened => assume_for_opening(case, round, history),
                // The rehearsal may have caused either of the two statuses.
                DifferenceKind::Status => &of_new | &derive_former_assumptions(case, round),
                _ => of_new.clone(),
            };
            let mut change = build_change(case, round, kind, assumptions, history);
            if case.upgrade.plan.changes_configs() {
                configs::reconsider(case, round, &mut change);
            }
            changes.push(change);
        }
    }
    changes
}

/// Compares what the plugin sends, writes and logs. A change in one round counts, because a cache
/// may spare later rounds their calls.
fn compare_outputs(case: &Case<'_>) -> Vec<Change> {
    let mut changes = Vec::<Change>::new();
    for round in case.list_rounds_with_equal_outcomes() {
        let [former, new] = [round.former, round.new].map(|exchange| Side {
            outputs: &exchange.outputs,
            calls: &exchange.calls,
        });
        let plugin = case.upgrade.plugin;
        let service_assumption =
            has_need(round.new, plugin, MissingPart::Service).then(|| Assumption::Service {
                plugin: plugin.to_owned(),
                answer: case.request.stubs.service.clone(),
            });
        for mut change in outputs::compare(case.upgrade, &former, &new) {
            if changes.iter().all(|other| other.output != change.output) {
                change.assumptions.extend(service_assumption.clone());
                changes.push(change);
            }
        }
    }
    changes
}

/// Tells why the different outcomes of a round say nothing about the new release.
pub(super) fn explain_inconclusive(case: &Case<'_>, round: Round<'_>) -> Option<String> {
    let side = case.upgrade.name_side();
    let former = case.outcome_of(round.former);
    let new = case.outcome_of(round.new);
    if former == new {
        None
    } else if former.end == End::TimedOut {
        Some(format!("the former {side} does not answer in time"))
    } else if case.upgrade.noise.explains(case, former, new) {
        Some(format!("the former {side}'s answers vary"))
    } else {
        None
    }
}

/// Lists how a round's outcome has changed. A request that was denied may now both reach the
/// upstream (`Opened`) and throw. That gives two kinds, so that each is rated on its own.
fn list_kinds(case: &Case<'_>, round: Round<'_>, assumptions: &Assumptions) -> Vec<DifferenceKind> {
    let former = case.outcome_of(round.former);
    let new = case.outcome_of(round.new);
    let mut kinds = Vec::new();
    if case.is_denied(round.former) && new.has_passed {
        kinds.push(DifferenceKind::Opened);
    }
    let is_refused = |exchange| case.outcome_of(exchange).is_rejected() || case.is_denied(exchange);
    let is_certain = assumptions.is_empty();
    if new.is_worse_than(former) || (is_certain && throws_where_former_may_work(case, round)) {
        kinds.push(match new.end {
            End::TimedOut if !new.has_thrown => DifferenceKind::Hang,
            _ if is_chosen_5xx(case, round) => DifferenceKind::ServerError,
            _ => DifferenceKind::Error,
        });
    } else if is_refused(round.new) && !is_refused(round.former) && !former.is_failure() {
        kinds.push(DifferenceKind::Denied);
    }
    if kinds.is_empty() && former != new {
        kinds.push(DifferenceKind::Status);
    }
    kinds
}

/// Whether a plugin has chosen the new 5xx, as `request-termination` does: the client got a status,
/// and neither a missing consumer nor a new uncaught error explains it.
fn is_chosen_5xx(case: &Case<'_>, round: Round<'_>) -> bool {
    let former_error = case.find_error(round.former).map(errors::locate);
    let new_error = case.find_error(round.new).map(errors::locate);
    round.new.status().is_some()
        && round.new.find_absent_consumer().is_none()
        && (new_error.is_none() || new_error == former_error)
}

/// Whether the new release throws an error that the former never threw, while the former's result
/// depends on assumptions. On a real gateway the former may work, so the new error counts.
fn throws_where_former_may_work(case: &Case<'_>, round: Round<'_>) -> bool {
    // Not so for new configurations: a corrected value may only uncover the next error.
    if case.upgrade.plan.changes_configs() {
        return false;
    }
    let error = case.find_error(round.new);
    error.is_some_and(|call| !case.upgrade.noise.errors.contains(call))
        && !derive_former_assumptions(case, round).is_empty()
}

fn derive_former_assumptions(case: &Case<'_>, round: Round<'_>) -> Assumptions {
    let aspect = case.find_aspect(round.former);
    evidence::derive(case, case.upgrade.former, round.former, aspect)
}

/// The assumptions under which a request that was denied now passes.
fn assume_for_opening(case: &Case<'_>, round: Round<'_>, history: &mut History) -> Assumptions {
    let mut assumptions = history.assume(case, round, Aspect::Passage);
    let should_pass =
        case.request.is_probe() && case.request.head.status.is_none_or(|status| status < 400);
    let needs_service = has_need(round.new, case.upgrade.plugin, MissingPart::Service);
    let was_denied_by_lookup = history.former_denials.iter().any(Assumption::may_be_cached);
    // The former release may have denied the user's probe only because the rehearsal lacks a
    // service, such as an identity provider. If the new release needs none, passing the probe is
    // harm only under the assumption that its credentials are invalid.
    if should_pass && !needs_service && was_denied_by_lookup {
        assumptions.insert(Assumption::InvalidProbe);
    }
    assumptions
}

/// Rates and describes one difference of a round.
pub(super) fn build_change(
    case: &Case<'_>,
    round: Round<'_>,
    kind: DifferenceKind,
    assumptions: Assumptions,
    history: &History,
) -> Change {
    let former = case.outcome_of(round.former);
    let new = case.outcome_of(round.new);
    let severity = if kind == DifferenceKind::Status && former.has_passed == new.has_passed {
        // Such as 401 → 403: the upstream gets the same requests as before.
        Severity::Note
    } else {
        severity::rate(case, round, kind, &assumptions, &history.former_denials)
    };
    let quote = match kind {
        DifferenceKind::Error => quote_error(case, round.new),
        _ => None,
    };
    // Changes with the same cause share a line of the report. `Lost` and `Gained` name how requests
    // no longer end, or now end. `generalize` treats all statuses from the upstream as one.
    let cause = match (&quote, kind) {
        (Some(Quote::Error(call)), _) => Cause::Error(errors::locate(call)),
        (_, DifferenceKind::Opened) => Cause::Lost(former.end),
        (_, DifferenceKind::Status) => Cause::Replaced(former.generalize(), new.generalize()),
        _ => Cause::Gained(new.end),
    };
    let mut text = match quote {
        Some(_) => format!("{former} → {new}"),
        None => describe_change(former, new),
    };
    if let Some(consumer) = round.new.find_absent_consumer() {
        text += &format!(", because the consumer {consumer} does not exist");
    }
    Change {
        severity,
        kind,
        cause,
        text,
        quote,
        assumptions,
        output: None,
    }
}

fn quote_error(case: &Case<'_>, exchange: &Exchange) -> Option<Quote> {
    if exchange.answer == ClientResponse::Crashed {
        let log = &exchange.log;
        // nginx aborts a worker that lacks memory, so no Lua error is recorded.
        if OUT_OF_MEMORY.iter().any(|words| log.contains(words)) {
            return Some(Quote::Panic("out of memory".into()));
        }
        // After a panic in Go, Kong's own error only says that the connection broke.
        if let Some(panic) = log.lines().find(|line| line.starts_with("panic: ")) {
            return Some(Quote::Panic(panic.into()));
        }
    }
    case.find_error(exchange).cloned().map(Quote::Error)
}

fn describe_change(former: Outcome, new: Outcome) -> String {
    if former.end != new.end {
        format!("{former} → {new}")
    } else if former.has_passed == new.has_passed && former.has_thrown {
        format!("{new}, and no uncaught error any more")
    } else if new.has_passed {
        format!("{new}, but it now reaches the upstream")
    } else {
        format!("{new}, but it no longer reaches the upstream")
    }
}

/// A timer may end late, so its error is new only if the former release has it for no request.
pub(super) fn find_timer_error(
    case: &Case<'_>,
    round: Round<'_>,
    history: &mut History,
) -> Option<Change> {
    let upgrade = case.upgrade;
    let changes_configs = upgrade.plan.changes_configs();
    let calls = round.new.calls.iter();
    let mut timers =
        calls.filter(|call| call.is_timer && (changes_configs || call.plugin == upgrade.plugin));
    let call = timers.find(|call| call.error.is_some() && !upgrade.noise.errors.contains(call))?;
    let assumptions = history.assume(case, round, Aspect::Error(call));
    let mut change = Change::for_background_error(call, assumptions);
    if changes_configs && !configs::is_due_to_change(case, call) {
        // The error is not blamed on the new configurations, so it is at most a warning.
        change.demote_failure();
    }
    Some(change)
}
