//! Decides whether a planned request has tested the plugin. If not, the report gets a *gap*: a line
//! that says "not rehearsed, because …".
//!
//! A [`Case`] is one request. Each of its rounds has what the former and the new release did when
//! it was sent once. If another plugin answers first, the request is sent again with that plugin
//! skipped: its bypass. `case.upgrade` has the whole rehearsal of the plugin, with all requests.

use kctl_protocol::rehearsal::RehearsalGap;

use super::assumptions::Assumption;
use super::evidence::{self, Aspect};
use super::history::has_need;
use super::rounds::explain_inconclusive;
use super::upgrade::{Case, Round};
use crate::explore;
use crate::run::{MissingPart, PluginPhase};

const ENDED_EARLY: &str = "a hang, a crash or the time limit ended the rehearsal";

/// The gap of a request, if any. If the request has a bypass, judges that instead of `as_sent`.
pub(super) fn find(as_sent: &Case<'_>, bypassed: Option<&Case<'_>>) -> Option<RehearsalGap> {
    let reason = explain_gap(bypassed.unwrap_or(as_sent));
    // A probe is a request that the user wrote, so its gap quotes it. Other gaps name the route.
    if as_sent.request.is_probe() {
        // A probe tests all plugins of its route, so its result without the bypass must hold too.
        let reason = reason.or_else(|| explain_unreliable_result(as_sent))?;
        let place = explore::describe(as_sent.request);
        Some(RehearsalGap { place, reason })
    } else {
        let place = as_sent.name_route();
        reason.map(|reason| RehearsalGap { place, reason })
    }
}

/// Notes that a directive of the node, such as `deny`, has rejected a variant (an edited copy of a
/// planned request) before any plugin ran. Other statuses are no gap: they mean that the variant is
/// too odd or too large for any nginx.
pub(super) fn find_refusal_by_nginx(case: &Case<'_>) -> Option<RehearsalGap> {
    let status = case.rounds.first()?.new.status()?;
    matches!(status, 403 | 429 | 503).then(|| RehearsalGap {
        place: "some variants".into(),
        reason: format!("nginx answers them with {status} before any plugin"),
    })
}

/// Notes that the plugin lacked something in its log phase or a timer. The request counts as
/// rehearsed, but a difference in that work may not show.
pub(super) fn find_unseen_output(case: &Case<'_>) -> Option<RehearsalGap> {
    let plugin = case.upgrade.plugin;
    let calls = case.rounds.first()?.new.calls.iter();
    let mut needs = calls
        .filter(|call| call.plugin == plugin && (call.is_timer || call.phase == PluginPhase::Log))
        .flat_map(|call| &call.needs);
    let need = needs.find(|need| {
        matches!(
            need,
            MissingPart::Files | MissingPart::Network | MissingPart::Database
        )
    })?;
    Some(RehearsalGap {
        place: "the work after the answer".into(),
        reason: format!("{plugin} needs {} for it", need.describe()),
    })
}

/// Tells why the request has not tested the plugin; `None` if it has.
fn explain_gap(case: &Case<'_>) -> Option<String> {
    let Some(&round) = case.rounds.first() else {
        return Some(ENDED_EARLY.into());
    };
    let is_bypass = !case.skipped.is_empty();
    // Another plugin answered, and the rehearsal ended before it sent the bypass.
    if !is_bypass && round.lacks_bypass(case.upgrade.plugin) {
        return (!gets_through_with_credentials(case)).then(|| ENDED_EARLY.into());
    }
    explain_unreliable_result(case).or_else(|| explain_untested_plugin(case, round))
}

/// Whether another planned request for the same route and consumer got past the other plugins. For
/// example, a request that `key-auth` denies needs no bypass if one with an invented key passes.
fn gets_through_with_credentials(case: &Case<'_>) -> bool {
    let upgrade = case.upgrade;
    upgrade
        .requests()
        .filter(|(_, other)| other.variant.is_none() && other.shares_sample_with(case.request))
        .flat_map(|(position, _)| upgrade.rounds_of(position))
        .any(|round| !round.lacks_bypass(upgrade.plugin))
}

/// Whether configurations change, and any request for the same route and consumer ran the plugin.
/// That is enough, because a changed configuration may apply to only some of these requests.
fn has_sibling_that_ran_plugin(case: &Case<'_>) -> bool {
    let upgrade = case.upgrade;
    upgrade.plan.changes_configs()
        && upgrade
            .requests()
            .filter(|(_, sibling)| sibling.shares_sample_with(case.request))
            .flat_map(|(position, _)| upgrade.rounds_of(position))
            .flat_map(|round| round.former.calls.iter().chain(&round.new.calls))
            .any(|call| call.plugin == upgrade.plugin)
}

/// Tells why the result proves nothing. Either the answer depends on something that the rehearsal
/// lacks, such as the network, or the former release hangs or varies its answers.
fn explain_unreliable_result(case: &Case<'_>) -> Option<String> {
    case.rounds.iter().find_map(|&round| {
        let assumptions = evidence::derive(case, case.upgrade.new, round.new, Aspect::Answer);
        let missing_part = assumptions.iter().find_map(Assumption::describe_gap);
        missing_part.or_else(|| explain_inconclusive(case, round))
    })
}

/// Tells why neither release got to do its work. Equal results prove nothing then.
fn explain_untested_plugin(case: &Case<'_>, Round { former, new }: Round<'_>) -> Option<String> {
    let plugin = case.upgrade.plugin;
    let both_throw_hang_or_crash =
        case.outcome_of(former).is_breakdown() && case.outcome_of(new).is_breakdown();
    // It is no gap if the plugin failed because its call to a service was refused. A stub answers
    // that call for the request's variants, so they test the plugin.
    if both_throw_hang_or_crash && !has_need(new, plugin, MissingPart::Service) {
        return Some(format!(
            "the request fails with both {}s",
            case.upgrade.name_side()
        ));
    }
    let mut calls = former.calls.iter().chain(&new.calls);
    if !calls.any(|call| call.plugin == plugin) && !has_sibling_that_ran_plugin(case) {
        return Some(format!("Kong does not call {plugin} for it"));
    }
    if let Some(sample) = case.request.sample()
        && let Some(matched_route) = &former.route_id
        && *matched_route != sample.route_id
    {
        return Some("another route takes its requests".into());
    }
    case.matches_no_route()
        .then(|| "no route matches the request".into())
}
