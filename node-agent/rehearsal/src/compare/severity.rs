//! The rule that says which differences stop an upgrade.
//!
//! A difference is certain if it has no assumptions: it depends on no part that the rehearsal
//! invents or lacks, such as the answer of a service. A variant is an edited copy of another
//! request, its base. A [`Case`] is one request, with what both releases did.

use kctl_protocol::rehearsal::{DifferenceKind, Severity};

use super::assumptions::{Assumption, Assumptions};
use super::outcome::{End, Outcome};
use super::upgrade::Case;
use crate::explore::Variant;
use crate::plan::ClientKind;
use crate::run::MissingPart;
use crate::stubs::ServiceAnswer;

/// A new error, hang or denial stops an upgrade if it is certain. So does a formerly denied request
/// that now passes (`Opened`), unless an assumption explains that. Everything else only warns.
///
/// `former_denials` has the assumptions under which the former release denied requests.
pub(super) fn rate(
    kind: DifferenceKind,
    assumptions: &Assumptions,
    former_denials: &Assumptions,
) -> Severity {
    let stops = match kind {
        DifferenceKind::Error | DifferenceKind::Hang | DifferenceKind::Denied => {
            assumptions.is_empty()
        }
        DifferenceKind::Opened => !assumptions
            .iter()
            .any(|assumption| may_explain_passing(assumption, former_denials)),
        _ => false,
    };
    if stops {
        Severity::Failure
    } else {
        Severity::Warning
    }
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
        | Assumption::Upstream(_)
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

/// Whether the change is no harm, because the user wants it or may want it.
pub(super) fn is_acceptable(case: &Case<'_>, kind: DifferenceKind, new: Outcome) -> bool {
    // The effects that the user allows with `--accept`.
    let intended = case.upgrade.intended;
    let is_unvaried_probe = case.request.is_probe() && case.request.variant.is_none();
    let is_intended = match kind {
        DifferenceKind::Opened => intended.open || is_meant_to_pass(case),
        DifferenceKind::Hang => intended.slower,
        // Only the user's probes have real credentials. Other requests may be denied rightly.
        DifferenceKind::Denied => intended.rejections || !is_unvaried_probe,
        _ => false,
    };
    is_intended || has_requested_status(case, new)
}

/// Whether the configuration itself admits the request, so that the former denial was the fault. It
/// has a valid credential in an unusual form, or a value from a list of allowed values.
fn is_meant_to_pass(case: &Case<'_>) -> bool {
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

/// Whether the former release let the request at `position` of the plan reach the upstream. If
/// another plugin answered it, the repetition without that plugin (`bypassed`) counts.
fn passed_former_release(case: &Case<'_>, position: usize) -> bool {
    let mut former = case.upgrade.former.exchanges_of(position).iter();
    former.any(|exchange| exchange.bypass_or_self().upstream.is_some())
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
