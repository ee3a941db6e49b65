//! Chooses the variants of requests that `plugin try --save` keeps: those that ran a new line or
//! ended in a new way, and some others. Values of answers play no part, because they may be random.

use std::collections::{BTreeMap, BTreeSet};

use super::effects::Ending;
use super::secrets::BehaviourSecrets;
use crate::explore::Variant;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::{ClientResponse, Exchange, Lines, Run};
use crate::stubs::Stage;

/// Variants that showed nothing new fill the file up to this number. Another Kong may treat an
/// empty or repeated value differently, although the same lines run.
const USUAL_VARIANTS: usize = 40;
/// The second run repeats so many of the planner's requests, to find decisions by chance.
const REPEATED_BASES: usize = 10;
/// How often it repeats each.
pub(super) const REPEATS: usize = 20;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Fact<'a> {
    Ran {
        plugin: &'a str,
        file: &'a str,
        line: u32,
    },
    Ended {
        route: Option<&'a str>,
        stage: Stage,
        ending: Ending,
    },
}

/// Returns the explored plan with fewer variants, in the order in which a file sends them.
pub fn select_requests(
    explored: &RehearsalPlan,
    run: &Run,
    secrets: &BehaviourSecrets,
) -> RehearsalPlan {
    let mut facts = BTreeSet::new();
    let mut counts_by_path = BTreeMap::<(&Lines, Ending), usize>::new();
    let mut chosen = BTreeSet::new();
    let mut fillers = BTreeSet::new();
    for (position, request) in explored.requests.iter().enumerate() {
        let Some(exchange) = run.exchanges_of(position).first().map(Exchange::bypassed) else {
            continue;
        };
        if !is_repeatable(exchange) || secrets.are_revealed_by(request) {
            continue;
        }
        let known_facts = facts.len();
        facts.extend(list_facts(request, exchange));
        if request.variant.is_none() {
            continue;
        }
        if facts.len() > known_facts || request.series().is_some() {
            chosen.insert(position);
        } else if !explored.requests[..position]
            .iter()
            .any(|other| is_same(other, request))
        {
            // Each path through the code gets one filler before any gets a second.
            let rank = counts_by_path
                .entry((&exchange.lines, Ending::of(exchange)))
                .or_default();
            fillers.insert((*rank, position));
            *rank += 1;
        }
    }
    let room = USUAL_VARIANTS.saturating_sub(chosen.len());
    chosen.extend(fillers.into_iter().take(room).map(|(_, position)| position));
    keep_variants(explored, &chosen)
}

/// The plan for the second run of a save. It has repeats of the first requests at its end.
pub fn add_repeats(selected: &RehearsalPlan) -> RehearsalPlan {
    let mut plan = selected.clone();
    let bases = selected
        .requests
        .iter()
        .take_while(|request| request.variant.is_none());
    for (position, base) in bases.enumerate().take(REPEATED_BASES) {
        let repeat = PlannedRequest {
            variant: Some(Variant::of(position)),
            ..base.clone()
        };
        plan.requests.extend(std::iter::repeat_n(repeat, REPEATS));
    }
    plan
}

fn keep_variants(explored: &RehearsalPlan, positions: &BTreeSet<usize>) -> RehearsalPlan {
    let mut plan = explored.clone();
    plan.requests.retain(|request| request.variant.is_none());
    plan.requests.extend(
        positions
            .iter()
            .map(|position| explored.requests[*position].clone()),
    );
    plan.requests.sort_by_key(rank_for_sending);
    plan
}

/// A sort key. The planner's requests (`None`) come first, then the variants by the stage of the
/// service's answer. In a stage, series come first, each led by its repeated request.
pub(super) fn rank_for_sending(request: &PlannedRequest) -> Option<impl Ord + use<>> {
    let variant = request.variant.as_ref()?;
    let series = request
        .series()
        .map(|series| (series.id, series.times == 1));
    Some((
        request.stubs.service.stage(),
        series.is_none(),
        series,
        variant.base,
    ))
}

/// A hang or a crash would end each replay. A request without a route tests nothing.
fn is_repeatable(exchange: &Exchange) -> bool {
    !matches!(
        exchange.answer,
        ClientResponse::TimedOut | ClientResponse::Crashed
    ) && (exchange.route_id.is_some() || exchange.answered_by().is_some())
}

fn is_same(one: &PlannedRequest, other: &PlannedRequest) -> bool {
    one.head == other.head && one.body == other.body && one.stubs == other.stubs
}

fn list_facts<'a>(request: &PlannedRequest, exchange: &'a Exchange) -> Vec<Fact<'a>> {
    let mut facts = vec![Fact::Ended {
        route: exchange.route_id.as_deref(),
        stage: request.stubs.service.stage(),
        ending: Ending::of(exchange),
    }];
    for (plugin, files) in &exchange.lines {
        for (file, lines) in files {
            facts.extend(lines.iter().map(|&line| Fact::Ran { plugin, file, line }));
        }
    }
    facts
}
