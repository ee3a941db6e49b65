//! Varies the requests of a rehearsal, guided by what the plugins read and which lines they ran.
//!
//! A variant is a copy of one of the planner's requests, with some inputs edited. The original is
//! its base. A variant that shows something new is varied further.
//!
//! A stub plays the services that plugins call, such as an identity provider. Variants are sent in
//! three stages, by the stub's answer:
//!
//! 1. `Refusal`: no connection, or an error status.
//! 2. `FalseFields`: status 200, but with fields that deny.
//! 3. `Approval`: this comes last, because plugins cache approvals.
//!
//! | Step | Modules |
//! |---|---|
//! | See what a request has shown | `observation`, `novelty`, `search` |
//! | Collect values from the code and the configuration | `constants`, `configured`, `lua_pattern` |
//! | List the variants of a request | `parent`, `inputs`, `choices`, `formats`, `sizes` |
//! | Invent the answers of the stubs | `upstream`, `service` |
//! | Take the most promising variant that is safe to send | `queue`, `base`, `hazards` |
//! | Repeat a request for a plugin that keeps state | `series` |
//! | Turn it into a request | `edit`, `text`, `assemble`, `fields` |
//! | Show a request to people | `naming`, `command`, `keys_in_code` |

mod assemble;
mod base;
mod choices;
mod command;
mod configured;
mod constants;
mod edit;
mod fields;
mod formats;
mod hazards;
mod inputs;
mod keys_in_code;
mod lua_pattern;
mod naming;
mod novelty;
mod observation;
mod parent;
mod queue;
mod search;
mod series;
mod service;
mod sizes;
mod text;
mod upstream;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

pub use self::command::write_command;
pub(crate) use self::configured::{list_derived_values, list_secrets};
use self::edit::{RequestEdit, RequestEdits};
pub use self::naming::{describe, measure};
use self::queue::Eligible;
use self::search::Search;
pub use self::series::RequestSeries;
use crate::plan::{PlannedRequest, RehearsalPlan};
use crate::run::{PluginInput, Run};
use crate::stubs::Stage;

/// The most variants of one rehearsal. At 2 ms each, they take less than a second.
pub const MAX_VARIANTS: usize = 400;
/// The most variants for a change of configurations, which has less time and concerns few inputs.
const MAX_VARIANTS_FOR_CONFIGS: usize = 100;
/// A series repeats a request until it exceeds a plugin's limit, such as a rate limit. All series
/// share a separate budget, of this percentage of the most variants.
const SERIES_PERCENT: usize = 75;
/// If a plugin calls a service, this share of the budget is reserved for the second stage.
const FALSE_FIELDS_PERCENT: usize = 14;
/// This share is then reserved for the third stage.
const APPROVAL_PERCENT: usize = 28;
/// The end of each stage's budget is reserved for simplifying: a request on which the releases
/// differ is sent again with fewer edits, so that the report has a small example.
const SIMPLIFYING_PERCENT: usize = 4;

/// How a request derives from a request of the planner.
#[derive(Clone, Debug)]
pub struct Variant {
    /// The position of the planner's request.
    pub base: usize,
    edits: RequestEdits,
    /// Makes its invented values unique, so that no cache has an answer for them.
    serial: Option<usize>,
    /// The method and path of the base, for reports. The variant's own path may hold a secret.
    base_name: Option<String>,
    /// The name of a variant from a file of `plugin try --save`, which stores no edits.
    saved_name: Option<String>,
    pub(crate) series: Option<RequestSeries>,
}

impl Variant {
    /// A variant that equals its base.
    pub fn of(base: usize) -> Self {
        Self {
            base,
            edits: RequestEdits::new(),
            serial: None,
            base_name: None,
            saved_name: None,
            series: None,
        }
    }

    pub(crate) fn restore(base: usize, name: String, series: Option<RequestSeries>) -> Self {
        Self {
            saved_name: Some(name),
            series,
            ..Self::of(base)
        }
    }

    /// Whether the client sends something repeated, large, empty, malformed or of another type.
    pub(crate) fn has_unusual_form(&self) -> bool {
        self.edits.iter().any(|(input, edit)| {
            inputs::is_of_client(input) && *input != PluginInput::Method && edit.is_unusual()
        })
    }

    /// Its only edit, if that is exactly a value that the configuration lists as allowed.
    pub(crate) fn find_allowed_value(&self) -> Option<&str> {
        let [edit] = Vec::from_iter(self.edits.values())[..] else {
            return None;
        };
        if edit.is_unusual() {
            return None;
        }
        configured::read_allowed_value(edit.text()?)
    }

    /// The values that its edits take or derive from configurations and variables.
    pub(crate) fn list_secrets(&self) -> impl Iterator<Item = String> {
        self.edits
            .values()
            .filter_map(RequestEdit::text)
            .flat_map(|text| text.list_secrets(self.serial))
    }
}

/// Chooses variants one at a time. Equal plans and runs give equal variants.
pub struct Explorer {
    /// One for each plugin.
    searches: Vec<Search>,
    stage: Stage,
    /// The most variants to send, not counting series.
    budget: usize,
    spent: usize,
    /// How many more requests the series may send.
    series_budget: usize,
    /// The rest of the present series.
    series: VecDeque<PlannedRequest>,
    /// The index of the search that chose the plan's last request, until it has seen the result.
    last_search: Option<usize>,
}

/// Leaves out the searches, which hold secrets.
impl fmt::Debug for Explorer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Explorer")
            .field("stage", &self.stage)
            .field("spent", &self.spent)
            .finish_non_exhaustive()
    }
}

impl Explorer {
    /// Starts from what both releases did with the planner's requests.
    pub fn new(plan: &RehearsalPlan, former: &Run, new: &Run) -> Self {
        let plugins = BTreeSet::from_iter(plan.requests.iter().map(|request| &request.plugin));
        let searches = plugins
            .into_iter()
            .map(|plugin| Search::start(plan, plugin, [former, new]));
        let budget = if plan.changes_configs() {
            MAX_VARIANTS_FOR_CONFIGS
        } else {
            MAX_VARIANTS
        };
        Self {
            searches: searches.collect(),
            stage: Stage::Refusal,
            budget,
            series_budget: budget * SERIES_PERCENT / 100,
            series: VecDeque::new(),
            spent: 0,
            last_search: None,
        }
    }

    /// Learns from the last variant, appends the next one to `plan`, and returns its position.
    /// `None` ends the exploration. To explore a single release, pass an empty `former` run.
    pub fn extend(&mut self, plan: &mut RehearsalPlan, former: &Run, new: &Run) -> Option<usize> {
        let repeat = self.learn(plan, [former, new]);
        let request = repeat
            .or_else(|| self.continue_series(plan))
            .or_else(|| self.choose(plan))?;
        match request.series() {
            // One entry of the plan is sent `times` times in a row.
            Some(series) => self.series_budget -= series.times,
            None => self.spent += 1,
        }
        plan.requests.push(request);
        Some(plan.requests.len() - 1)
    }

    /// Takes the last variant out of `plan`, because even the former release hangs or crashes on
    /// it. Similar variants are not sent.
    pub fn withdraw(&mut self, plan: &mut RehearsalPlan) {
        self.last_search = None;
        if let Some(request) = plan.requests.pop()
            && let Some(variant) = &request.variant
            && let Some(search) = self.find_search(&request)
        {
            search.hazards.note_breakdown(&variant.edits);
        }
    }

    /// Notes that `request` was slow, perhaps because the plugin takes a number in it for a delay.
    pub fn note_delay(&mut self, request: &PlannedRequest) {
        if let Some(variant) = &request.variant
            && let Some(search) = self.find_search(request)
        {
            search.hazards.note_delay(&variant.edits);
        }
    }

    fn find_search(&mut self, request: &PlannedRequest) -> Option<&mut Search> {
        let mut searches = self.searches.iter_mut();
        searches.find(|search| search.plugin == request.plugin)
    }

    /// Passes the result of the last variant to its search. If the variant showed something new,
    /// returns it to be sent again, because the plugin may act differently with filled caches.
    fn learn(&mut self, plan: &RehearsalPlan, runs: [&Run; 2]) -> Option<PlannedRequest> {
        let search = &mut self.searches[self.last_search.take()?];
        let is_novel = search.learn_from_last(plan, runs);
        let request = plan.requests.last()?;
        (is_novel && self.spent < self.budget).then(|| request.clone())
    }

    /// The next request of the present series, or else the first of a new one.
    fn continue_series(&mut self, plan: &RehearsalPlan) -> Option<PlannedRequest> {
        for search in &mut self.searches {
            if self.series.is_empty() {
                self.series = search.take_series(plan, self.series_budget).into();
            }
        }
        self.series.pop_front()
    }

    fn choose(&mut self, plan: &RehearsalPlan) -> Option<PlannedRequest> {
        loop {
            if let Some(request) = self.choose_in_stage(plan) {
                return Some(request);
            }
            self.stage = self.stage.successor()?;
        }
    }

    /// The plugin with the fewest variants so far goes first.
    fn choose_in_stage(&mut self, plan: &RehearsalPlan) -> Option<PlannedRequest> {
        let eligible = self.find_eligible()?;
        let mut turns = Vec::from_iter(0..self.searches.len());
        turns.sort_by_key(|index| self.searches[*index].spent);
        for index in turns {
            if let Some(request) = self.searches[index].take(plan, self.stage, eligible) {
                self.last_search = Some(index);
                return Some(request);
            }
        }
        None
    }

    /// Which variants the budget still allows in this stage; `None` if it allows none.
    fn find_eligible(&self) -> Option<Eligible> {
        let calls_service = self.searches.iter().any(Search::has_seen_service);
        let reserved_percent = match self.stage {
            Stage::Refusal if calls_service => FALSE_FIELDS_PERCENT + APPROVAL_PERCENT,
            Stage::FalseFields => APPROVAL_PERCENT,
            Stage::Refusal | Stage::Approval => 0,
        };
        let share = |percent: usize| self.budget * percent / 100;
        let unavailable = self.spent + share(reserved_percent);
        match self.budget.saturating_sub(unavailable) {
            0 => None,
            left if left <= share(SIMPLIFYING_PERCENT) => Some(Eligible::OnlySimplified),
            _ => Some(Eligible::All),
        }
    }
}

#[cfg(test)]
mod tests;
