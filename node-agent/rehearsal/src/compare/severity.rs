//! Rates a request that ends differently with the new release: what kind of change that is, whether
//! it stops the upgrade, and how the report words it.
//!
//! A request has *passed* if it reached the upstream. It is *rejected* with any 4xx, and *denied*
//! with a 401 or 403 from Kong itself. A *failure* is a 5xx, or no answer.

use kctl_shared::rehearsal::{DifferenceKind, IntendedEffects, Severity};

use super::findings::Change;
use super::outcome::{End, Outcome, find_error};
use super::secrets;
use super::upgrade::{Round, Upgrade};
use crate::plan::Request;
use crate::run::{Answer, Exchange};

pub(super) fn rate(upgrade: &Upgrade<'_>, request: &Request, round: Round<'_>) -> Change {
    let former = upgrade.outcome_of(round.former);
    let new = upgrade.outcome_of(round.new);
    let kind = choose_kind(former, new);

    // Such as 401 → 403: the upstream gets the same requests as before.
    let is_only_another_status =
        kind == DifferenceKind::Status && former.has_passed == new.has_passed;
    let severity = if is_only_another_status {
        Severity::Note
    } else if stops_upgrade(kind, request, upgrade.intended) && !is_expected(request, new) {
        Severity::Failure
    } else {
        Severity::Warning
    };

    let text = match describe_cause(upgrade, round.new) {
        Some(cause) => format!("{former} → {new}, {cause}"),
        None => describe_change(former, new),
    };
    Change::new(severity, kind, text)
}

fn choose_kind(former: Outcome, new: Outcome) -> DifferenceKind {
    let has_new_error = new.has_thrown && !former.has_thrown;
    let has_new_crash = new.end == End::Crashed && former.end != End::Crashed;
    if has_new_error || has_new_crash {
        DifferenceKind::Error
    } else if new.end == End::TimedOut {
        DifferenceKind::Hang
    } else if new.is_failure() && !former.is_failure() {
        DifferenceKind::Error
    } else if former.is_denied() && new.has_passed {
        DifferenceKind::Opened
    } else if new.is_rejected() && !former.is_rejected() && !former.is_failure() {
        // Despite its name, this kind covers every new 4xx.
        DifferenceKind::Denied
    } else {
        DifferenceKind::Status
    }
}

/// `intended` has the effects that the user allows with `--accept`.
fn stops_upgrade(kind: DifferenceKind, request: &Request, intended: IntendedEffects) -> bool {
    match kind {
        DifferenceKind::Error => true,
        DifferenceKind::Opened => !intended.open,
        DifferenceKind::Hang => !intended.slower,
        // Only the user's probes have credentials. kctl's own requests may be denied rightly.
        DifferenceKind::Denied => request.is_probe() && !intended.rejections,
        _ => false,
    }
}

/// Whether the user has asked for this very answer, with `--probe-status`.
fn is_expected(request: &Request, outcome: Outcome) -> bool {
    request.head.status.map(End::Status) == Some(outcome.end) && !outcome.has_thrown
}

/// Quotes the panic or the uncaught error of `exchange`, without secrets.
fn describe_cause(upgrade: &Upgrade<'_>, exchange: &Exchange) -> Option<String> {
    // After a panic in Go, Kong's own error only says that the connection broke.
    if exchange.answer == Answer::Crashed
        && let Some(panic) = exchange
            .log
            .lines()
            .find(|line| line.starts_with("panic: "))
    {
        return Some(secrets::scrub(upgrade.plan, panic));
    }
    let call = find_error(exchange, upgrade.plugin)?;
    Some(secrets::describe_error(upgrade.plan, call))
}

fn describe_change(former: Outcome, new: Outcome) -> String {
    if former.end != new.end {
        format!("{former} → {new}")
    } else if former.has_thrown {
        format!("{new}, and no uncaught error any more")
    } else if new.has_passed {
        format!("{new}, but it now reaches the upstream")
    } else {
        format!("{new}, but it no longer reaches the upstream")
    }
}
