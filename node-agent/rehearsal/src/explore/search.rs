//! Searches for variants of the requests that test one plugin. It starts from the planner's
//! requests, the bases. Whenever a request shows something new, it queues edited copies of it, each
//! with a cost. The cheapest is sent next.
//!
//! An edit changes one input: something that the plugin reads, such as a header. The answer of a
//! service, an external server that the plugin calls, is an input too, because kctl invents it.
//!
//! `runs` has the results of the former and the new release.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use kctl_protocol::name::{PluginName, is_bundled};

use super::base::Base;
use super::constants::Constants;
use super::edit::RequestEdit;
use super::hazards::Hazards;
use super::novelty::{Discovery, Doubts, Novelty};
use super::observation::Observation;
use super::parent::Parent;
use super::queue::{BEST, Cost, Eligible, Queue, SIMPLIFIED};
use super::series::SeriesPlanner;
use super::service::{AnswerKind, ServiceFields};
use super::{Variant, assemble, inputs, upstream};
use crate::plan::{PlannedRequest, RehearsalPlan, Sample};
use crate::run::{PluginInput, Run};
use crate::stubs::{Stage, StubAnswers};

/// The cost of the two variants in which a service denies and approves a sample (a configuration on
/// a route). They wait until one request has tried every kind of answer, at one cost each from
/// `BEST` upwards. Those tries reveal the fields that the plugin reads in an answer.
const SERVICE_COST_OF_SAMPLE: Cost = BEST + AnswerKind::ALL.len();
/// For a route whose configuration is already tested on another route.
const EXTRA_COST_OF_FURTHER_ROUTE: Cost = 35;
/// For an input that the changed values of a configuration do not name.
const EXTRA_COST_OF_UNCHANGED_INPUT: Cost = 3;
/// The plan keeps all its bodies in memory.
const MAX_PADDING_BYTES: usize = 48 << 20;

pub struct Search {
    pub plugin: PluginName,
    /// How many variants it has handed out.
    pub spent: usize,
    /// Holds back edits that may hang, crash or delay Kong.
    pub hazards: Hazards,
    /// Whether the runs record what the plugin reads. False for a plugin in Go.
    records_reads: bool,
    /// The planner's requests, by their positions in the plan.
    bases: BTreeMap<usize, Base>,
    /// The plugin's code, and the values to try that were found for it.
    constants: Constants,
    /// The fields that the plugin has read in a service's answers.
    service_fields: ServiceFields,
    /// Remembers what requests have shown, to tell whether a result is new.
    novelty: Novelty,
    queue: Queue,
    /// Plans series: repetitions of one request that exceed a configured limit.
    series: SeriesPlanner,
    /// The filler bytes in the large values of all variants so far.
    padding_bytes: usize,
    /// The fingerprints of all requests so far. Different edits can give the same request.
    sent: BTreeSet<u64>,
    /// The samples for which the plugin has called a service; `None` stands for the probes.
    service_users: BTreeSet<Option<Sample>>,
}

impl Search {
    pub fn start(plan: &RehearsalPlan, plugin: &PluginName, runs: [&Run; 2]) -> Self {
        let mut search = Self {
            plugin: plugin.clone(),
            spent: 0,
            hazards: Hazards::default(),
            records_reads: is_bundled(plugin.as_str())
                || runs
                    .iter()
                    .any(|run| run.sources.contains_key(plugin.as_str())),
            bases: BTreeMap::new(),
            constants: Constants::collect(plan, plugin.as_str(), runs),
            service_fields: ServiceFields::default(),
            novelty: Novelty::default(),
            queue: Queue::default(),
            series: SeriesPlanner::default(),
            padding_bytes: 0,
            sent: BTreeSet::new(),
            service_users: BTreeSet::new(),
        };
        let mut seen_samples = BTreeSet::new();
        for ((doubts, position), mut observation) in observe_bases(plan, plugin, runs) {
            let request = &plan.requests[position];
            let base = Base::new(plan, position, &observation, runs);
            if !search.records_reads {
                observation.inputs = inputs::list_usual(&base);
            }
            search.series.learn(&base, position, &observation);
            search.bases.insert(position, base);
            // A variant must not repeat a base, unless the plugin uses timers. Those run only after
            // a variant, so the same request then shows more.
            if !observation.inputs.contains(&PluginInput::Timers) {
                search.sent.insert(take_fingerprint(position, request));
            }
            search.novelty.add_base(position, doubts, &observation);

            let unedited = Variant::of(position);
            search.learn(plan, &unedited, &observation);
            // One base for each sample is enough, unless they have different `doubts`: the ways in
            // which a base differs from real traffic.
            let is_first_of_its_kind = request
                .sample()
                .is_none_or(|sample| seen_samples.insert((sample, doubts)));
            if is_first_of_its_kind {
                search.queue_filled_inputs(plan, &unedited, &observation);
            }
        }
        search
    }

    pub fn has_seen_service(&self) -> bool {
        !self.service_users.is_empty()
    }

    /// Learns from the plan's last request, and returns whether it is varied further.
    pub fn learn_from_last(&mut self, plan: &RehearsalPlan, runs: [&Run; 2]) -> bool {
        let position = plan.requests.len() - 1;
        let request = &plan.requests[position];
        let (Some(variant), Some(observation)) =
            (&request.variant, Observation::of(request, position, runs))
        else {
            return false;
        };
        self.hazards.note_answer(&variant.edits);
        // A series repeats its request many times, so the request must be small.
        if variant.count_padding_bytes() == 0 {
            self.series
                .learn(&self.bases[&variant.base], position, &observation);
        }
        self.learn(plan, variant, &observation)
    }

    /// Queues the variants that this result suggests. Returns whether it showed something new.
    fn learn(
        &mut self,
        plan: &RehearsalPlan,
        variant: &Variant,
        observation: &Observation,
    ) -> bool {
        if !self.bases[&variant.base].has_kept_route(observation) {
            return false;
        }
        self.queue_simplified(variant, observation);
        // Without the plugin's reads, nothing guides a deeper search, so vary only the bases.
        if !self.records_reads && !variant.edits.is_empty() {
            return false;
        }
        self.queue_service_answers(variant, observation);
        let mut discovery = self.novelty.record(variant, observation);
        let code = &self.constants.code;
        let reads_new_service_field = self.service_fields.learn(&observation.inputs, code);
        if reads_new_service_field {
            // That counts as much as reaching new lines of code.
            discovery = Some(Discovery::Code);
        }
        if let Some(discovery) = discovery {
            self.queue_variants(plan, variant, observation, discovery);
        }
        discovery.is_some()
    }

    /// If the releases differ on `variant`, queues it without each of its edits in turn, so that
    /// the report gets the smallest example.
    fn queue_simplified(&mut self, variant: &Variant, observation: &Observation) {
        if let Some(mismatch) = &observation.mismatch
            && self.novelty.record_mismatch(variant, mismatch)
        {
            for input in variant.edits.keys() {
                self.queue.push(SIMPLIFIED, variant.without(input));
            }
        }
    }

    /// Queues a base with an invented value in all its inputs, and with configured values. So each
    /// sample gets a wrong and a right key, even if it has shown nothing new.
    fn queue_filled_inputs(
        &mut self,
        plan: &RehearsalPlan,
        variant: &Variant,
        observation: &Observation,
    ) {
        let base = &self.bases[&variant.base];
        let constants = self.constants.rank(&observation.lines);
        let parent = Parent::new(plan, variant, base, &observation.inputs, constants);
        let extra_cost = match base.request.sample() {
            // `configurations` is 0 if the sample of another route already covers them.
            Some(sample) if sample.configurations == 0 => EXTRA_COST_OF_FURTHER_ROUTE,
            _ => 0,
        };
        parent.fill_all(extra_cost, &mut self.queue);
    }

    /// Each sample that calls a service gets a denial and an approval.
    fn queue_service_answers(&mut self, variant: &Variant, observation: &Observation) {
        let sample = self.bases[&variant.base].request.sample();
        if observation.inputs.contains(&PluginInput::Service)
            && self.service_users.insert(sample.cloned())
        {
            for answer_kind in [AnswerKind::FalseVerdict, AnswerKind::Plausible] {
                let child = variant.with(&PluginInput::Service, RequestEdit::Service(answer_kind));
                self.queue.push(SERVICE_COST_OF_SAMPLE, child);
            }
        }
    }

    /// Queues further edits of `variant`, the parent: of each input that the plugin has read or may
    /// look for, and then of several inputs at once.
    fn queue_variants(
        &mut self,
        plan: &RehearsalPlan,
        variant: &Variant,
        observation: &Observation,
        discovery: Discovery,
    ) {
        let base = &self.bases[&variant.base];
        let constants = self.constants.rank(&observation.lines);
        let parent = Parent::new(plan, variant, base, &observation.inputs, constants);
        if !self.records_reads {
            parent.vary_unobserved(&mut self.queue);
            return;
        }
        for input in parent.inputs.iter().chain(&parent.guessed_inputs) {
            let mut extra_cost =
                self.novelty
                    .count_variation(input, variant, observation, discovery);
            if *input != PluginInput::Service && base.configured.is_unrelated_to_change(input) {
                extra_cost += EXTRA_COST_OF_UNCHANGED_INPUT;
            }
            parent.vary(input, extra_cost, &mut self.queue);
            if parent.inputs.contains(input) {
                parent.fit_formats(input, extra_cost, &mut self.queue);
            }
        }
        parent.fill_all(0, &mut self.queue);
        parent.combine(&mut self.queue);
    }

    /// The requests of the next series, at most `budget` of them.
    pub fn take_series(&mut self, plan: &RehearsalPlan, budget: usize) -> Vec<PlannedRequest> {
        self.series.take(plan, &self.bases, budget)
    }

    /// Takes the cheapest `eligible` variant that is valid, safe and new. `stage` selects the
    /// variants in which the service fails, denies or approves.
    pub fn take(
        &mut self,
        plan: &RehearsalPlan,
        stage: Stage,
        eligible: Eligible,
    ) -> Option<PlannedRequest> {
        loop {
            let mut variant = self.queue.pop(stage, eligible)?;
            variant.base = self.find_base_for_path(&variant).unwrap_or(variant.base);
            let Some(base) = self.bases.get(&variant.base) else {
                continue;
            };
            let padding_bytes = self.padding_bytes + variant.count_padding_bytes();
            if padding_bytes > MAX_PADDING_BYTES {
                continue;
            }
            // A serial number makes the invented values of a request unique. The draft has none, so
            // that duplicates have equal fingerprints.
            let draft = self.build(base, &variant, None);
            if self.hazards.allows(&variant.edits)
                && base.accepts(&draft)
                && self.sent.insert(take_fingerprint(variant.base, &draft))
            {
                self.spent += 1;
                self.padding_bytes = padding_bytes;
                // With unique values, the plugin cannot take the service's answer from a cache.
                let has_service_answer = variant.answer_kind().is_some();
                let serial = has_service_answer.then_some(plan.requests.len());
                return Some(self.build(base, &variant, serial));
            }
        }
    }

    /// If the variant's new path leaves the route of its base, finds a base whose route takes it.
    fn find_base_for_path(&self, variant: &Variant) -> Option<usize> {
        let Some(RequestEdit::WholePath(text)) = variant.edits.get(&PluginInput::Path) else {
            return None;
        };
        let path = text.spell(None);
        let own = self.bases.get(&variant.base)?;
        if own.accepts_target(&path) {
            return None;
        }
        let mut others = self.bases.iter();
        let (position, _) = others.find(|(_, base)| base.accepts_target(&path))?;
        Some(*position)
    }

    fn build(&self, base: &Base, variant: &Variant, serial: Option<usize>) -> PlannedRequest {
        PlannedRequest {
            stubs: StubAnswers {
                upstream: upstream::build_reply(&variant.edits),
                service: self.service_fields.build_answer(variant),
            },
            variant: Some(Variant {
                serial,
                base_name: Some(base.request.head.to_string()),
                ..variant.clone()
            }),
            ..assemble::apply(&base.request, &variant.edits, serial)
        }
    }
}

/// The results of the plugin's bases. Those closest to real traffic come first: [`Doubts`] has the
/// ways in which a base differs from it. Skips a request that another plugin answers, if the plan
/// also has it with credentials.
fn observe_bases(
    plan: &RehearsalPlan,
    plugin: &PluginName,
    runs: [&Run; 2],
) -> BTreeMap<(Doubts, usize), Observation> {
    let mut bases = BTreeMap::new();
    for (position, request) in plan.requests.iter().enumerate() {
        if request.plugin == *plugin
            && let Some(observation) = Observation::of(request, position, runs)
            && !(observation.is_answered_by_other && plan.is_also_sent_with_credentials(position))
        {
            let doubts = Doubts::of(plan, request, &observation);
            bases.insert((doubts, position), observation);
        }
    }
    bases
}

fn take_fingerprint(base: usize, request: &PlannedRequest) -> u64 {
    let head = &request.head;
    let mut hasher = DefaultHasher::new();
    (base, &head.method, &head.path, &head.headers, &request.body).hash(&mut hasher);
    for reply in [Some(&request.stubs.upstream), request.stubs.service.reply()] {
        reply
            .map(|reply| (reply.status, &reply.headers, &reply.body))
            .hash(&mut hasher);
    }
    hasher.finish()
}
