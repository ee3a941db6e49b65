//! Sorts the requests of `kctl plugin try` into two kinds. Pure.
//!
//! The report shows the user's `--probe` requests, or without any, those that the planner has
//! generated for each configuration. Their errors fail the trial. All others count as invented,
//! such as variants with edited inputs, and their errors only warn.

use kctl_protocol::rehearsal::Difference;
use kctl_rehearsal::compare::find_errors;
use kctl_rehearsal::explore::Variant;
use kctl_rehearsal::plan::{PlannedRequest, RehearsalPlan};
use kctl_rehearsal::run::{Exchange, MissingPart, Run};

/// The positions of the shown requests in the plan.
pub fn list_shown(plan: &RehearsalPlan, run: &Run) -> Vec<usize> {
    let has_probes = plan.requests.iter().any(PlannedRequest::is_probe);
    let mut positions = Vec::new();
    for (position, request) in plan.requests.iter().enumerate() {
        // Another route has the same configuration and plugins, and its request is shown.
        let is_spare = request.sample().is_some_and(|sample| sample.is_spare);
        let is_replaced_by_probes = has_probes && !request.is_probe();
        if request.variant.is_some() || is_spare || is_replaced_by_probes {
            continue;
        }
        let is_copy = plan.requests[..position]
            .iter()
            .any(|earlier| is_copy_of(request, earlier));
        if !is_copy && !throws_for_invented_consumer(request, run.exchanges_of(position)) {
            positions.push(position);
        }
    }
    positions
}

/// Whether the plan has the same request for two plugins.
fn is_copy_of(request: &PlannedRequest, other: &PlannedRequest) -> bool {
    request.plugin != other.plugin
        && request.head == other.head
        && request.body == other.body
        && request.consumer_id() == other.consumer_id()
}

/// Whether a plugin threw after it read the consumer that kctl made up for a login. That may be no
/// bug: this consumer may lack a tag or an id that all real ones have.
fn throws_for_invented_consumer(request: &PlannedRequest, exchanges: &[Exchange]) -> bool {
    let mut calls = exchanges.iter().flat_map(|exchange| &exchange.calls);
    !request.credentials.is_empty()
        && calls.any(|call| call.error.is_some() && call.needs.contains(&MissingPart::Consumer))
}

/// The errors, crashes and hangs that none of the `shown` requests shows, one for each cause.
///
/// [`find_errors`] reports only variants. So this gives it a copy of the plan in which every
/// request is marked as a variant, except those whose failure the report shows already.
pub fn find_invented_errors(plan: &RehearsalPlan, run: &Run, shown: &[usize]) -> Vec<Difference> {
    let has_generated = !plan.requests.iter().all(PlannedRequest::is_probe);
    let mut plan = plan.clone();
    let mut run = run.clone();
    for (position, request) in plan.requests.iter_mut().enumerate() {
        let Some(exchanges) = run.exchanges.get_mut(&position) else {
            continue;
        };
        let is_reported = shown.contains(&position) && exchanges.first().is_some_and(has_failed);
        if !is_reported {
            request.variant.get_or_insert_with(|| Variant::of(position));
        }
        // A `bypass` repeats a denied request without the plugin that denied it, such as key-auth.
        // It then lacks a consumer, which causes false errors. Generated requests log in properly,
        // so with them the bypass of a probe is not needed.
        if has_generated && request.is_probe() {
            exchanges
                .iter_mut()
                .for_each(|exchange| exchange.bypass = None);
        }
    }
    find_errors(&plan, &run)
}

fn has_failed(exchange: &Exchange) -> bool {
    exchange.status().is_none() || exchange.calls.iter().any(|call| call.error.is_some())
}
