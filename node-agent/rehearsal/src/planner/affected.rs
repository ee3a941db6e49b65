//! Chooses the routes on which a change of configurations is rehearsed, at most [`MAX_ROUTES`].
//!
//! 1. Take the samples of each changed plugin. A sample is a configuration with a route to test it.
//! 2. Fill the remaining room with spare samples: further routes of the same configurations. They
//!    test nothing new, but show the user which routes the change affects.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_router::entities::EntityKind;

use super::catalog::RehearsedConfig;
use super::gaps::{GapReason, Gaps};
use super::lookup::{CONCURRENT_LOOKUPS, Lookup, MAX_SCANNED_ROUTES, concurrently};
use super::samples::{self, ChosenSample};
use super::{bundled, route_search};

/// The most routes of a rehearsal; few, because the user waits for it. A route counts once more for
/// each consumer that it is tested with.
pub const MAX_ROUTES: usize = 30;
/// An upgrade gets spare samples until its plugin has this many samples in all.
const MAX_WITH_SPARES: usize = 10;
/// How many samples are searched for all plugins together. It limits the lookups of a large change.
const MAX_CANDIDATES: usize = 4 * MAX_ROUTES;

/// Chooses the samples of the changed plugins. `gaps` must have a key for each of these plugins.
/// Its values receive the configurations and routes that will not be rehearsed, with the reasons.
pub async fn choose(
    lookup: &Lookup<'_>,
    gaps: &mut BTreeMap<PluginName, Gaps>,
) -> Result<Vec<ChosenSample>, Failure> {
    let plugin_count = gaps.len().max(1);
    let limit = MAX_CANDIDATES.div_ceil(plugin_count).min(MAX_ROUTES);
    let mut configs_by_plugin = Vec::new();
    let mut candidates = Vec::new();
    for (plugin, gaps) in gaps.iter_mut() {
        let usable = samples::list_usable(lookup.catalog, plugin, gaps);
        let configs = drop_dangling(lookup, &usable, limit, gaps).await?;
        let chosen = samples::choose(lookup, plugin, &configs, limit, gaps).await?;
        candidates.extend(chosen.into_iter().enumerate());
        configs_by_plugin.push((plugin.clone(), configs));
    }

    // Each distinct configuration gets a route before any gets a second. Only its first sample has
    // a count in `configurations`: the number of equal configurations that it stands for.
    let is_further_route = |sample: &ChosenSample| sample.configurations == 0;
    // The plugins take turns: `turn` is a sample's position among those of its plugin.
    candidates.sort_by_key(|(turn, sample)| (is_further_route(sample), *turn));
    let mut selection = Selection::default();
    for (_, sample) in candidates {
        selection.add(sample);
    }
    for (plugin, configs) in &configs_by_plugin {
        selection.fill_with_spares(lookup, plugin, configs).await?;
    }
    for plugin in selection.incomplete_plugins {
        let place = format!("{plugin} on further routes");
        gaps.entry(plugin)
            .or_default()
            .add(GapReason::ManyRoutes, place);
    }
    Ok(selection.samples)
}

/// Finds spare samples for an upgrade that has few `samples`. Their routes are useful in two cases:
/// a path in the plugin's configuration may lead to one of them, and they show whether the plugin
/// leaks state from one route to another.
pub async fn find_spares(
    lookup: &Lookup<'_>,
    plugin: &PluginName,
    configs: &[&RehearsedConfig],
    samples: &[ChosenSample],
) -> Result<Vec<ChosenSample>, Failure> {
    let room = MAX_WITH_SPARES.saturating_sub(samples.len());
    if room == 0 {
        return Ok(Vec::new());
    }
    let configs = &configs[..configs.len().min(MAX_WITH_SPARES)];
    // Keep one spare for each route without a sample, and none that needs a consumer.
    let mut routes = BTreeSet::from_iter(samples.iter().map(|sample| sample.route.real_id.clone()));
    let mut spares = list_spare_samples(lookup, plugin, configs).await?;
    spares
        .retain(|spare| spare.consumer_id.is_none() && routes.insert(spare.route.real_id.clone()));
    spares.truncate(room);
    let mut selection = Selection::default();
    selection.add_reachable(lookup, &spares).await?;
    Ok(selection.samples)
}

/// Drops the configurations whose route, service or consumer Kong lacks. Otherwise, the sample of
/// an equal configuration would count them as rehearsed. Looks up only the first `limit`.
async fn drop_dangling<'a>(
    lookup: &Lookup<'_>,
    configs: &[&'a RehearsedConfig],
    limit: usize,
    gaps: &mut Gaps,
) -> Result<Vec<&'a RehearsedConfig>, Failure> {
    let (checked, unchecked) = configs.split_at(limit.min(configs.len()));
    let lookups = checked
        .iter()
        .map(|config| is_dangling(lookup, config))
        .collect();
    let answers = concurrently(lookups).await?;
    let mut kept = Vec::new();
    for (&config, is_missing) in checked.iter().zip(answers) {
        if is_missing {
            gaps.add_configs(GapReason::MissingParent, &[config]);
        } else {
            kept.push(config);
        }
    }
    kept.extend_from_slice(unchecked);
    Ok(kept)
}

async fn is_dangling(lookup: &Lookup<'_>, config: &RehearsedConfig) -> Result<bool, Failure> {
    let parents = [
        (EntityKind::Routes, &config.scope.route),
        (EntityKind::Services, &config.scope.service),
        (EntityKind::Consumers, &config.scope.consumer),
    ];
    for (kind, id) in parents {
        if let Some(id) = id
            && lookup.get(kind, id).await?.is_none()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[derive(Default)]
struct Selection {
    /// One for each route and consumer. Its requests pass all changed plugins of the route.
    samples: Vec<ChosenSample>,
    /// The plugins whose change may affect more routes than were selected.
    incomplete_plugins: BTreeSet<PluginName>,
}

impl Selection {
    /// Adds a sample, or merges it with the one of its route and consumer. If there is no room for
    /// it, marks its plugin as incomplete.
    fn add(&mut self, sample: ChosenSample) {
        let position = self.samples.iter().position(|other| {
            other.route.real_id == sample.route.real_id && other.consumer_id == sample.consumer_id
        });
        match position {
            Some(position) => merge(&mut self.samples[position], sample),
            None if self.samples.len() < MAX_ROUTES => self.samples.push(sample),
            None => {
                self.incomplete_plugins.insert(sample.plugin);
            }
        }
    }

    /// Adds the routes that `configs` affect, until a route does not fit.
    async fn fill_with_spares(
        &mut self,
        lookup: &Lookup<'_>,
        plugin: &PluginName,
        configs: &[&RehearsedConfig],
    ) -> Result<(), Failure> {
        let (visited, unvisited) = configs.split_at(MAX_CANDIDATES.min(configs.len()));
        for batch in visited.chunks(CONCURRENT_LOOKUPS) {
            if self.incomplete_plugins.contains(plugin) {
                return Ok(());
            }
            let samples = list_spare_samples(lookup, plugin, batch).await?;
            self.add_reachable(lookup, &samples).await?;
        }
        if !unvisited.is_empty() || may_affect_unread_routes(lookup, configs).await? {
            self.incomplete_plugins.insert(plugin.clone());
        }
        Ok(())
    }

    /// Adds the `samples` whose route an HTTP request can pass. They all belong to one plugin. Each
    /// may cost a lookup of its service, so this stops after a batch that did not fit.
    async fn add_reachable(
        &mut self,
        lookup: &Lookup<'_>,
        samples: &[ChosenSample],
    ) -> Result<(), Failure> {
        for batch in samples.chunks(CONCURRENT_LOOKUPS) {
            if self.incomplete_plugins.contains(&batch[0].plugin) {
                break;
            }
            let lookups = batch
                .iter()
                .map(|sample| route_search::find_obstacle(lookup, &sample.route))
                .collect();
            let obstacles = concurrently(lookups).await?;
            for (sample, obstacle) in batch.iter().zip(obstacles) {
                if obstacle.is_none() {
                    self.add(sample.clone());
                }
            }
        }
        Ok(())
    }
}

/// Combines two samples that have the same route and consumer.
fn merge(kept: &mut ChosenSample, other: ChosenSample) {
    kept.configurations += other.configurations;
    // The planner builds requests that get as far as the sample's `plugin`. So replace a plugin
    // that authenticates: a request that reaches a later plugin has passed that one too.
    if bundled::demands_credentials(kept.plugin.as_str()) {
        kept.plugin = other.plugin;
    }
}

/// One spare sample for each route that one of `configs` affects.
async fn list_spare_samples(
    lookup: &Lookup<'_>,
    plugin: &PluginName,
    configs: &[&RehearsedConfig],
) -> Result<Vec<ChosenSample>, Failure> {
    let lookups = configs
        .iter()
        .map(|config| route_search::list_affected(lookup, config))
        .collect();
    let routes_by_config = concurrently(lookups).await?;
    let mut samples = Vec::new();
    for (config, routes) in configs.iter().zip(routes_by_config) {
        samples.extend(routes.into_iter().map(|route| ChosenSample {
            plugin: plugin.clone(),
            route,
            consumer_id: config.scope.consumer.clone(),
            configurations: 0,
            is_spare: true,
        }));
    }
    Ok(samples)
}

/// Whether one of `configs` applies to all routes, and Kong may have more than the search has read.
async fn may_affect_unread_routes(
    lookup: &Lookup<'_>,
    configs: &[&RehearsedConfig],
) -> Result<bool, Failure> {
    let applies_everywhere = configs
        .iter()
        .any(|config| config.scope.route.is_none() && config.scope.service.is_none());
    Ok(applies_everywhere && lookup.list_first_routes().await?.len() == MAX_SCANNED_ROUTES)
}
