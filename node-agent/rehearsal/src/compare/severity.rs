//! Decides whether a difference proves harm to clients. If so, it stops the change, unless that
//! effect is intended.
//!
//! A difference is certain if it has no assumptions: it depends on no part that the rehearsal
//! invents or lacks, such as the answer of a service. A variant is an edited copy of another
//! request, its base. A [`Case`] is one request, with what both releases did.

use kctl_protocol::rehearsal::{DifferenceKind, Severity};

use super::assumptions::{Assumption, Assumptions};
use super::outcome::{End, Outcome};
use super::upgrade::{Case, Round};
use crate::explore::Variant;
use crate::plan::{ClientKind, PlannedRequest};
use crate::run::{Exchange, MissingPart};
use crate::stubs::ServiceAnswer;

/// `former_denials` has the assumptions under which the former release denied requests.
pub(super) fn rate(
    case: &Case<'_>,
    round: Round<'_>,
    kind: DifferenceKind,
    assumptions: &Assumptions,
    former_denials: &Assumptions,
) -> Severity {
    let new = case.outcome_of(round.new);
    let is_certain = assumptions.is_empty();
    let is_harm = match kind {
        DifferenceKind::Error => proves_error(assumptions),
        DifferenceKind::ServerError | DifferenceKind::Hang => is_certain,
        // A plugin may hold back a denied request, or one above a limit, on purpose.
        DifferenceKind::Wait => is_certain && new.has_passed && case.request.series().is_none(),
        DifferenceKind::Denied => is_certain && locks_out(case, round),
        DifferenceKind::Opened => {
            let mut assumed = assumptions.iter();
            !assumed.any(|assumption| may_explain_passing(assumption, former_denials))
                && !is_meant_to_pass(case)
        }
        _ => false,
    };
    if is_harm && kind.stops(case.find_intent(round)) && !has_requested_status(case, new) {
        Severity::Failure
    } else {
        Severity::Warning
    }
}

/// Whether real clients meet an uncaught error that has these `assumptions`.
pub(super) fn proves_error(assumptions: &Assumptions) -> bool {
    assumptions.iter().all(Assumption::is_outage)
}

/// Whether the new denial hits clients that have what the route asked of them so far. An invented
/// request may lack something that real clients send.
fn locks_out(case: &Case<'_>, round: Round<'_>) -> bool {
    let request = case.request;
    if request.variant.is_some() {
        return loses_configured_credentials(case);
    }
    let denier = round.new.answered_by().unwrap_or_default();
    let credentials = &request.credentials;
    // An `acl` that still admits another group only blocks some clients.
    let has_valid_credential = credentials
        .iter()
        .all(|own| own.holder != ClientKind::NewlyDenied)
        && credentials
            .iter()
            .any(|own| own.plugin == denier || denier == "acl");
    let is_new_on_route = case.route.is_some_and(|route| route.added.contains(denier));
    request.is_probe() || has_valid_credential || is_new_on_route
}

/// Whether configured values, such as keys, got requests past a denial, and none of them still does.
fn loses_configured_credentials(case: &Case<'_>) -> bool {
    let upgrade = case.upgrade;
    let base = upgrade.plan.find_base(case.position);
    let is_credential = |request: &PlannedRequest| {
        let mut variant = request.variant.iter();
        has_configured_value(request)
            && variant.any(|variant| variant.base == base && variant.find_allowed_value().is_none())
    };
    let still_passes = |position| {
        let sides = [upgrade.former, upgrade.new];
        sides
            .iter()
            .all(|run| has_reached_upstream(run.exchanges_of(position)))
    };
    let mut former = upgrade.former.exchanges_of(base).iter();
    let mut requests = upgrade.requests();
    is_credential(case.request)
        && former.any(|exchange| case.is_denied(exchange))
        && !requests.any(|(position, request)| is_credential(request) && still_passes(position))
}

fn has_configured_value(request: &PlannedRequest) -> bool {
    let mut values = request.variant.iter().flat_map(Variant::list_secrets);
    values.next().is_some()
}

/// Whether a correct release may let a request pass because of `assumption`, for example because
/// the fake of a service that it calls has approved the request.
fn may_explain_passing(assumption: &Assumption, former_denials: &Assumptions) -> bool {
    match assumption {
        Assumption::Service { answer, .. } => matches!(answer, ServiceAnswer::Agrees(_)),
        // None of these gives a plugin a reason to approve a request.
        Assumption::Lacks {
            need: MissingPart::Network,
            ..
        }
        | Assumption::InventedConsumer
        | Assumption::Unconfigured(_)
        | Assumption::Upstream { .. }
        | Assumption::UpstreamFailedBefore => false,
        // The new release may decide by data that a rehearsal lacks. That is no explanation if the
        // former release lacked the same data and still denied, as it would for an unknown key.
        Assumption::Lacks { .. } | Assumption::LacksInBackground { .. } => {
            !former_denials.contains(assumption)
        }
        // The request may rightly pass if the rehearsal ran without one of the route's plugins, or
        // authenticated the request itself, or if a probe's credentials may be valid after all.
        Assumption::Without(_) | Assumption::ForcedConsumer | Assumption::InvalidProbe => true,
    }
}

/// Whether the configuration itself admits the request. It has a credential that the new values
/// name, a valid one in an unusual form, or a value from a list of allowed values.
pub(super) fn is_meant_to_pass(case: &Case<'_>) -> bool {
    let mut holders = case.request.credentials.iter().map(|login| login.holder);
    if holders.any(|holder| matches!(holder, ClientKind::Migrated | ClientKind::NewlyAdmitted))
        || (case.upgrade.plan.changes_configs() && has_configured_value(case.request))
    {
        return true;
    }
    let variant = case.request.variant.as_ref();
    let mut clients = case.request.credentials.iter().map(|login| login.holder);
    // The credential is in a less usual place, or signed with another algorithm. This is accepted
    // only if the former release denied the base too. If the new release has lost a check, the
    // request with the usual credential reports that.
    if clients.any(|client| matches!(client, ClientKind::Elsewhere | ClientKind::Signing(_))) {
        return !passed_former_release(case, case.upgrade.plan.find_base(case.position));
    }
    let Some(value) = variant.and_then(Variant::find_allowed_value) else {
        return false;
    };
    // If the former release passed any request with this value, it did honour the list. The new one
    // then accepts the value in a wrong place, such as another header.
    !case.upgrade.requests().any(|(position, request)| {
        let mut configured_values = request.variant.iter().flat_map(Variant::list_secrets);
        configured_values.any(|other| other == value) && passed_former_release(case, position)
    })
}

fn passed_former_release(case: &Case<'_>, position: usize) -> bool {
    has_reached_upstream(case.upgrade.former.exchanges_of(position))
}

/// If another plugin answered the request, its repetition without that plugin counts.
fn has_reached_upstream(exchanges: &[Exchange]) -> bool {
    let mut exchanges = exchanges.iter();
    exchanges.any(|exchange| exchange.bypass_or_self().upstream.is_some())
}

/// Whether the user has asked for this change of a probe's answer, with `--probe-status`. The
/// variants of that probe change with it.
fn has_requested_status(case: &Case<'_>, new: Outcome) -> bool {
    let base = case.upgrade.plan.find_base(case.position);
    let expected = case.upgrade.plan.requests[base].head.status;
    let mut former = case.upgrade.former.exchanges_of(base).iter();
    // `generalize` counts every status that comes from the upstream as 200.
    expected.map(End::Status) == Some(new.generalize().end)
        && !new.has_thrown
        && former.any(|exchange| exchange.status() != expected)
}
