//! Chooses the *samples* of one plugin: configurations, each with a route on which to test it.
//!
//! 1. Group equal configurations.
//! 2. Find a first route for each group.
//! 3. If the limit leaves room, find further routes that have a different set of other plugins.
//!
//! A configuration that no sample stands for becomes a gap: the report lists it as not rehearsed.

use std::collections::{BTreeSet, VecDeque};

use kctl_kong_config::Scope;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_router::matching::route::MatchableRoute;

use super::catalog::{ConfigCatalog, RehearsedConfig};
use super::gaps::{GapReason, Gaps};
use super::lookup::{Lookup, concurrently};
use super::places::{self, AnonymousAccess, ConfigPlace};
use super::route_search::{self, Found};
use super::variety::{self, AlikeConfigs};

/// The most samples of one plugin. Each costs a few lookups, and a few requests in every run.
pub const MAX_SAMPLES: usize = 50;
/// Limits the lookups if most configurations turn out to have no route.
const SEARCHES_PER_SAMPLE: usize = 4;

#[derive(Clone)]
pub struct ChosenSample {
    pub plugin: PluginName,
    pub route: MatchableRoute,
    pub consumer_id: Option<String>,
    /// How many configurations the sample stands for. A group's first sample stands for all of the
    /// group's, and further samples for 0, so that each configuration counts once.
    pub configurations: u32,
    /// Another sample has the same configuration and plugins, so this one gets a single request, to
    /// show that its route is affected too. Only the module `affected` adds such samples.
    pub is_spare: bool,
}

impl ChosenSample {
    /// The route, service and consumer of its requests.
    pub fn scope(&self) -> Scope {
        Scope {
            consumer: self.consumer_id.clone(),
            ..self.route.scope()
        }
    }
}

/// Chooses at most `limit` samples for `configs`, which are [usable](list_usable).
pub async fn choose<'a>(
    lookup: &Lookup<'a>,
    plugin: &PluginName,
    configs: &[&'a RehearsedConfig],
    limit: usize,
    gaps: &mut Gaps,
) -> Result<Vec<ChosenSample>, Failure> {
    let groups = variety::group_and_order(lookup.catalog, configs);
    let mut searches = find_first_routes(lookup, groups, limit, gaps).await?;
    find_further_routes(lookup, &mut searches, limit).await?;
    Ok(take_in_turns(&searches, plugin, limit))
}

/// Lists the plugin's configurations that the change affects, and that can run in a rehearsal.
/// Those that cannot run become gaps.
pub fn list_usable<'a>(
    catalog: &'a ConfigCatalog,
    plugin: &PluginName,
    gaps: &mut Gaps,
) -> Vec<&'a RehearsedConfig> {
    let mut usable = Vec::new();
    for config in catalog.list_tested(plugin) {
        if !config.is_http {
            gaps.add_configs(GapReason::NotHttp, &[config]);
        } else if config.is_left_out() {
            // Rehearsals run without some plugins, such as loggers and rate limits.
            gaps.add_configs(GapReason::LeftOut, &[config]);
        } else if config.scope.consumer_group.is_some() {
            gaps.add_configs(GapReason::ConsumerGroup, &[config]);
        } else if config.lacks_partial() {
            gaps.add_configs(GapReason::MissingPartial, &[config]);
        } else if catalog.needs_remote_vault(config) {
            gaps.add_configs(GapReason::RemoteVault, &[config]);
        } else {
            usable.push(config);
        }
    }
    usable
}

/// Searches the groups in order, until enough of them have a route. Returns the searches of these
/// groups; all others become gaps.
async fn find_first_routes<'a>(
    lookup: &Lookup<'a>,
    groups: Vec<AlikeConfigs<'a>>,
    limit: usize,
    gaps: &mut Gaps,
) -> Result<Vec<Search<'a>>, Failure> {
    let mut remaining_groups = VecDeque::from(groups);
    let mut searches = Vec::new();
    let mut started_count = 0;
    while !remaining_groups.is_empty()
        && searches.len() < limit
        && started_count < SEARCHES_PER_SAMPLE * limit
    {
        // Start only as many searches as would fit if they all found a route.
        let room = limit - searches.len();
        let count = remaining_groups.len().min(room);
        started_count += count;
        let batch = remaining_groups
            .drain(..count)
            .map(|group| Search::start(lookup, group))
            .collect();
        for search in concurrently(batch).await? {
            if search.routes.is_empty() {
                gaps.add_configs(search.last_obstacle, &search.group);
            } else {
                searches.push(search);
            }
        }
    }
    for group in remaining_groups {
        gaps.add_configs(GapReason::OverLimit(limit), &group);
    }
    Ok(searches)
}

/// Divides the samples left under `limit` evenly among the searches that still have routes or
/// services to look at.
async fn find_further_routes<'a>(
    lookup: &Lookup<'a>,
    searches: &mut [Search<'a>],
    limit: usize,
) -> Result<(), Failure> {
    let room = limit - searches.len();
    let unfinished = searches
        .iter()
        .filter(|search| !search.places.is_empty())
        .count();
    let share = room.div_ceil(unfinished.max(1));
    for search in searches {
        search.visit_places(lookup, share).await?;
    }
    Ok(())
}

/// Takes the best route of every group, then the second best of every group, and so on.
fn take_in_turns(searches: &[Search<'_>], plugin: &PluginName, limit: usize) -> Vec<ChosenSample> {
    let mut choices = Vec::new();
    for turn in 0..limit {
        for search in searches {
            let Some((config, route)) = search.routes.get(turn) else {
                continue;
            };
            let configurations = if turn == 0 { search.group.len() } else { 0 };
            choices.push(ChosenSample {
                plugin: plugin.clone(),
                route: route.clone(),
                consumer_id: config.scope.consumer.clone(),
                configurations: configurations as u32,
                is_spare: false,
            });
            if choices.len() == limit {
                return choices;
            }
        }
    }
    choices
}

/// The search for the routes of one group of equal configurations.
struct Search<'a> {
    group: AlikeConfigs<'a>,
    /// The routes and services in which it has yet to look, the most promising first.
    places: VecDeque<ConfigPlace<'a>>,
    /// Each route with the configuration that it uses. Routes that need no credentials come first.
    routes: Vec<(&'a RehearsedConfig, MatchableRoute)>,
    /// The sets of plugins on these routes.
    plugin_sets: BTreeSet<BTreeSet<&'a str>>,
    /// Why the most recent unsuccessful lookup found no route.
    last_obstacle: GapReason,
}

impl<'a> Search<'a> {
    /// Searches until it has a route, or no place is left.
    async fn start(lookup: &Lookup<'a>, group: AlikeConfigs<'a>) -> Result<Self, Failure> {
        let mut search = Self {
            places: places::rank(lookup.catalog, &group).into(),
            group,
            routes: Vec::new(),
            plugin_sets: BTreeSet::new(),
            last_obstacle: GapReason::NoRoute,
        };
        while search.routes.is_empty() && !search.places.is_empty() {
            search.visit_places(lookup, 1).await?;
        }
        Ok(search)
    }

    async fn visit_places(&mut self, lookup: &Lookup<'a>, count: usize) -> Result<(), Failure> {
        let places: Vec<ConfigPlace> = self.places.drain(..count.min(self.places.len())).collect();
        let lookups = places
            .iter()
            .map(|place| route_search::find(lookup, place.config, place.scope))
            .collect();
        let results = concurrently(lookups).await?;
        for (place, result) in places.iter().zip(results) {
            match result {
                Found::Routes(routes) => self.add_routes(lookup.catalog, place.config, routes),
                Found::Nothing(obstacle) => self.last_obstacle = obstacle,
            }
        }
        Ok(())
    }

    /// Keeps the routes that have a new set of plugins.
    fn add_routes(
        &mut self,
        catalog: &'a ConfigCatalog,
        config: &'a RehearsedConfig,
        routes: Vec<MatchableRoute>,
    ) {
        for route in routes {
            if self.plugin_sets.insert(catalog.plugins_at(&route.scope())) {
                self.routes.push((config, route));
            }
        }
        self.routes.sort_by_cached_key(|(config, route)| {
            AnonymousAccess::guess(catalog, config, &route.scope())
        });
    }
}
