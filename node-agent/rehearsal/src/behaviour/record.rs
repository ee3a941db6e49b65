//! Builds the file of `plugin try --save`. It needs three runs of the same requests: one with the
//! plugins, a rerun that shows which values vary by chance, and a control without the plugins.
//!
//! A `position` is an index into the plan's requests. A request that is sent several times in a row
//! has several results. The [`Stabilizer`] turns each result into a [`SavedEffect`].

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::PluginName;
use kctl_router::entities::row::list_rows;

use super::format::{Arguments, Behaviour, SavedEffect, SavedRequestGroup, VERSION};
use super::markers::Markers;
use super::selection::REPEATS;
use super::stable::{Stabilizer, digest};
use super::{Recording, effects, names, requests};
use crate::run::{Call, Run};

/// Describes the result of each request, with markers in place of the values that vary by chance.
///
/// The plan must come from [`super::select_requests`]. `rerun` is a second run with the plugins, at
/// least a second after the first. It may have the requests of [`super::add_repeats`].
pub fn record(
    recording: &Recording<'_>,
    rerun: &Run,
    arguments: Arguments,
    hostname: &str,
) -> Behaviour {
    let stabilizer = Stabilizer::new(recording);
    // A value with this machine's name would differ elsewhere, so it gets a marker too. That does
    // not apply if the name also occurs in the configuration, the requests or the plugins' code.
    let is_distinctive = hostname != "localhost" && !stabilizer.is_given(hostname);
    let mut markers = Markers::new(recording.run, is_distinctive.then(|| hostname.to_owned()));
    let mut results = Vec::new();
    for position in 0..recording.plan.requests.len() {
        let first = list_effects(recording.run, recording.control, position, &stabilizer);
        let second = list_effects(rerun, recording.control, position, &stabilizer);
        let route_id = find_route_id(recording, position);
        markers.learn(route_id, &first, &second);
        let results_of_copies = list_results_of_copies(recording, rerun, position, &stabilizer);
        markers.learn_from_repeats(route_id, &results_of_copies);
        results.push(first);
    }
    let background = list_background_calls(recording.run).chain(list_background_calls(rerun));
    Behaviour {
        version: VERSION,
        kong: recording.kong.clone(),
        plugins: list_versions(recording),
        arguments,
        configurations: digest_configurations(recording),
        background_errors: effects::list_errors(background, &stabilizer),
        background_outputs: markers.mark_background(
            &names::list_outputs(&recording.run.background_outputs, &stabilizer),
            &names::list_outputs(&rerun.background_outputs, &stabilizer),
        ),
        groups: build_groups(recording, results, &markers),
        complete: true,
    }
}

/// Describes each result of the request at `position`, compared with its result without plugins.
fn list_effects(
    run: &Run,
    control: &Run,
    position: usize,
    stabilizer: &Stabilizer<'_>,
) -> Vec<SavedEffect> {
    std::iter::zip(run.exchanges_of(position), control.exchanges_of(position))
        .map(|(exchange, control)| effects::describe(exchange, control, stabilizer))
        .collect()
}

/// The results of the copies of the request at `base`, if it has any. The rerun sends them after
/// the plan's own requests: [`REPEATS`] copies of the first request, then of the second, and so on.
fn list_results_of_copies(
    recording: &Recording<'_>,
    rerun: &Run,
    base: usize,
    stabilizer: &Stabilizer<'_>,
) -> Vec<SavedEffect> {
    let Some(control) = recording.control.exchanges_of(base).first() else {
        return Vec::new();
    };
    let first_copy = recording.plan.requests.len() + base * REPEATS;
    (first_copy..first_copy + REPEATS)
        .flat_map(|position| rerun.exchanges_of(position))
        .map(|exchange| effects::describe(exchange, control, stabilizer))
        .collect()
}

/// Groups each original request with its variants, which are edited copies of it. The plan lists
/// all originals first, so an original's position in the plan is also the index of its group.
fn build_groups(
    recording: &Recording<'_>,
    all_results: Vec<Vec<SavedEffect>>,
    markers: &Markers,
) -> Vec<SavedRequestGroup> {
    let mut groups = Vec::<SavedRequestGroup>::new();
    for (position, mut results) in all_results.into_iter().enumerate() {
        let request = &recording.plan.requests[position];
        let route_id = find_route_id(recording, position);
        for effect in &mut results {
            markers.mark(route_id, effect);
        }
        merge_equal_results(&mut results);
        let group = if let Some(variant) = &request.variant {
            results.iter_mut().for_each(drop_kongs_details);
            variant.base
        } else {
            let route = route_id.and_then(|id| recording.plan.routes.get(id));
            let label = route.map(|route| recording.secrets.hide(&route.label));
            groups.push(requests::save_group(request, label));
            position
        };
        groups[group]
            .requests
            .push(requests::save_request(request, results, recording.secrets));
    }
    groups
}

/// Replaces consecutive equal results with the first, which counts the others in `repeats`.
fn merge_equal_results(results: &mut Vec<SavedEffect>) {
    results.dedup_by(|next, kept| {
        let mut kept_without_count = kept.clone();
        kept_without_count.repeats = 0;
        let is_equal = *next == kept_without_count;
        kept.repeats += u16::from(is_equal);
        is_equal
    });
    // The last result stands for all remaining sendings of the request, so it needs no count.
    if let Some(last) = results.last_mut() {
        last.repeats = 0;
    }
}

/// Drops the details that do not come from the plugins, which keeps the file small.
fn drop_kongs_details(effect: &mut SavedEffect) {
    effect.from_kong.clear();
    if let Some(bypass) = &mut effect.bypass {
        drop_kongs_details(&mut bypass.result);
    }
}

/// The route that the request was planned for, or else the one that Kong chose in the control run.
fn find_route_id<'a>(recording: &Recording<'a>, position: usize) -> Option<&'a str> {
    if let Some(sample) = recording.plan.requests[position].sample() {
        return Some(&sample.route_id);
    }
    let exchange = recording.control.exchanges_of(position).first()?;
    exchange.route_id.as_deref()
}

fn list_background_calls(run: &Run) -> impl Iterator<Item = &Call> {
    let calls = run.list_exchanges().flat_map(|exchange| &exchange.calls);
    calls.filter(|call| call.is_timer).chain(&run.background)
}

pub(super) fn list_versions(recording: &Recording<'_>) -> BTreeMap<PluginName, String> {
    let with_version = |plugin: &PluginName| {
        let loaded = recording.run.find_plugin(plugin.as_str());
        let version = loaded.map(|loaded| loaded.version.clone());
        (plugin.clone(), version.unwrap_or_default())
    };
    recording.plugins.iter().map(with_version).collect()
}

/// One hash for each plugin, over its distinct `config`s with their secrets masked.
pub(super) fn digest_configurations(recording: &Recording<'_>) -> BTreeMap<String, String> {
    let mut by_plugin = BTreeMap::<&str, BTreeSet<String>>::new();
    for row in list_rows(&recording.plan.document, "plugins") {
        let mut config = row["config"].clone();
        config.sort_all_objects();
        let configs = by_plugin
            .entry(row["name"].as_str().unwrap_or_default())
            .or_default();
        configs.insert(recording.secrets.mask(&config.to_string()));
    }
    by_plugin
        .into_iter()
        .map(|(plugin, configs)| (plugin.to_owned(), digest(&String::from_iter(configs))))
        .collect()
}
