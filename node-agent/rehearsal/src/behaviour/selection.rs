//! Chooses the requests that `plugin try --save` writes to its file.
//!
//! It keeps all base requests, which the planner has chosen. Of their variants (edited copies), it
//! keeps those that ran a new line or ended in a new way. It also keeps every series, which repeats
//! a request to exceed a limit. Other variants fill the room that is left. Values in answers play
//! no part, because they may be random.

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
/// How many base requests the second run repeats, to detect a plugin that decides at random.
const REPEATED_BASES: usize = 10;
/// How often it repeats each.
pub(super) const REPEATS: usize = 20;

/// Something that a request has shown. A variant is kept if it is the first to show a fact.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Fact<'a> {
    Ran {
        plugin: &'a str,
        file: &'a str,
        line: u32,
    },
    Ended {
        route: Option<&'a str>,
        /// Whether the fake service that the plugin may call was set to fail, deny or approve.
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
    let mut fillers_per_code_path = BTreeMap::<(&Lines, Ending), usize>::new();
    let mut chosen = BTreeSet::new();
    let mut fillers = BTreeSet::new();
    for (position, request) in explored.requests.iter().enumerate() {
        let Some(first_try) = run.exchanges_of(position).first() else {
            continue;
        };
        // If another plugin answered it, this is the retry without that plugin; else `first_try`.
        let exchange = first_try.bypass_or_self();
        if !is_worth_replaying(exchange) || secrets.are_revealed_by(request) {
            continue;
        }
        let known_facts = facts.len();
        facts.extend(list_facts(request, exchange));
        if request.variant.is_none() {
            continue;
        }
        let shows_new_fact = facts.len() > known_facts;
        if shows_new_fact || request.series().is_some() {
            chosen.insert(position);
        } else if !is_duplicate(request, &explored.requests[..position]) {
            // Each path through the code gets one filler before any gets a second.
            let rank = fillers_per_code_path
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

/// Appends repeats of the first base requests, for the second run of `--save`.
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
    let variants = positions.iter().map(|&at| explored.requests[at].clone());
    plan.requests.extend(variants);
    plan.requests.sort_by_key(rank_for_sending);
    plan
}

/// A sort key; `false` sorts before `true`. The order is:
///
/// 1. Base requests (`None`) before variants.
/// 2. By [`Stage`]: requests that a fake service refuses before those that it approves, because a
///    plugin may cache an approval.
/// 3. Series before other variants. In a series, the request that is sent many times comes first.
/// 4. By base request.
pub(super) fn rank_for_sending(request: &PlannedRequest) -> Option<impl Ord + use<>> {
    let variant = request.variant.as_ref()?;
    let series = request.series().map(|series| {
        let is_sent_once = series.times == 1;
        (series.id, is_sent_once)
    });
    Some((
        request.stubs.service.stage(),
        series.is_none(),
        series,
        variant.base,
    ))
}

/// Whether a replay can use the request. A hang or a crash would end the replay, and a request
/// tests nothing if neither a route nor a plugin has handled it.
fn is_worth_replaying(exchange: &Exchange) -> bool {
    !matches!(
        exchange.answer,
        ClientResponse::TimedOut | ClientResponse::Crashed
    ) && (exchange.route_id.is_some() || exchange.answered_by().is_some())
}

fn is_duplicate(request: &PlannedRequest, earlier: &[PlannedRequest]) -> bool {
    earlier.iter().any(|other| {
        other.head == request.head && other.body == request.body && other.stubs == request.stubs
    })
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
