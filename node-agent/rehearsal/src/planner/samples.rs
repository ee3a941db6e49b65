//! Chooses the routes that stand for the configurations of one plugin.

use std::collections::{BTreeSet, VecDeque};

use kctl_shared::name::PluginName;
use kctl_shared::spec::Failure;

use super::catalog::{Catalog, Config};
use super::gaps::{Gaps, Reason};
use super::lookup::{Lookup, concurrently};
use super::places::{self, Place};
use super::variety::{self, Group};
use crate::matching::route::Route;

/// The most samples of one plugin. Each costs a few lookups, and two requests in every run.
pub const MAX_SAMPLES: usize = 50;
/// Limits the lookups if most configurations turn out to have no route.
const MAX_SEARCHES: usize = 4 * MAX_SAMPLES;

pub struct Choice {
    pub plugin: PluginName,
    pub route: Route,
    pub consumer_id: Option<String>,
    pub configurations: u32,
}

/// The search for the routes of one group of equal configurations.
struct Search<'a> {
    group: Group<'a>,
    /// The places that it has yet to visit.
    places: VecDeque<Place<'a>>,
    found: Vec<(&'a Config, Route)>,
    /// The sets of plugins on the routes in `found`.
    seen: BTreeSet<BTreeSet<&'a str>>,
    last_obstacle: Reason,
}

impl<'a> Search<'a> {
    /// Searches until it has a route, or no place is left.
    async fn start(lookup: &Lookup<'a>, group: Group<'a>) -> Result<Self, Failure> {
        let mut search = Self {
            places: places::rank(lookup.catalog, &group).into(),
            group,
            found: Vec::new(),
            seen: BTreeSet::new(),
            last_obstacle: Reason::NoRoute,
        };
        while search.found.is_empty() && !search.places.is_empty() {
            search.visit_places(lookup, 1).await?;
        }
        Ok(search)
    }

    async fn visit_places(&mut self, lookup: &Lookup<'a>, count: usize) -> Result<(), Failure> {
        let places: Vec<Place> = self.places.drain(..count.min(self.places.len())).collect();
        let lookups = places
            .iter()
            .map(|place| lookup.find_routes(place.config, place.scope))
            .collect();
        let results = concurrently(lookups).await?;
        for (place, result) in places.iter().zip(results) {
            match result {
                Ok(routes) => self.add_routes(lookup.catalog, place.config, routes),
                Err(obstacle) => self.last_obstacle = obstacle,
            }
        }
        Ok(())
    }

    fn add_routes(&mut self, catalog: &'a Catalog, config: &'a Config, routes: Vec<Route>) {
        for route in routes {
            if self.seen.insert(catalog.plugins_at(&route.scope())) {
                self.found.push((config, route));
            }
        }
        self.found.sort_by_cached_key(|(config, route)| {
            places::has_other_auth(config, &catalog.plugins_at(&route.scope()))
        });
    }
}

/// Chooses a route for each distinct configuration. Routes with other sets of plugins fill the
/// remaining room.
pub async fn choose(
    lookup: &Lookup<'_>,
    plugin: &PluginName,
    gaps: &mut Gaps,
) -> Result<Vec<Choice>, Failure> {
    let groups = variety::group_and_order(list_usable(lookup.catalog, plugin, gaps));
    let mut searches = start_searches(lookup, groups, gaps).await?;

    let room = MAX_SAMPLES - searches.len();
    let unfinished = searches
        .iter()
        .filter(|search| !search.places.is_empty())
        .count();
    for search in &mut searches {
        search
            .visit_places(lookup, room.div_ceil(unfinished.max(1)))
            .await?;
    }

    let mut choices = Vec::new();
    for turn in 0..=room {
        for search in &searches {
            choices.extend(search.found.get(turn).map(|(config, route)| Choice {
                plugin: plugin.clone(),
                route: route.clone(),
                consumer_id: config.scope.consumer.clone(),
                configurations: if turn == 0 {
                    search.group.len() as u32
                } else {
                    0
                },
            }));
        }
    }
    choices.truncate(MAX_SAMPLES);
    Ok(choices)
}

fn list_usable<'a>(catalog: &'a Catalog, plugin: &PluginName, gaps: &mut Gaps) -> Vec<&'a Config> {
    let mut usable = Vec::new();
    for config in catalog
        .all()
        .filter(|config| config.plugin == plugin.as_str())
    {
        if !config.is_http {
            gaps.add_configs(Reason::NotHttp, &[config]);
        } else if config.scope.consumer_group.is_some() {
            gaps.add_configs(Reason::ConsumerGroup, &[config]);
        } else if catalog.needs_remote_vault(config) {
            gaps.add_configs(Reason::RemoteVault, &[config]);
        } else {
            usable.push(config);
        }
    }
    usable
}

/// Returns the searches of the first groups that have a route. All other groups become gaps.
async fn start_searches<'a>(
    lookup: &Lookup<'a>,
    groups: Vec<Group<'a>>,
    gaps: &mut Gaps,
) -> Result<Vec<Search<'a>>, Failure> {
    let mut waiting = VecDeque::from(groups);
    let mut searches = Vec::new();
    let mut started = 0;
    while !waiting.is_empty() && searches.len() < MAX_SAMPLES && started < MAX_SEARCHES {
        let count = waiting.len().min(MAX_SAMPLES - searches.len());
        started += count;
        let batch = waiting
            .drain(..count)
            .map(|group| Search::start(lookup, group))
            .collect();
        for search in concurrently(batch).await? {
            if search.found.is_empty() {
                gaps.add_configs(search.last_obstacle, &search.group);
            } else {
                searches.push(search);
            }
        }
    }
    for group in waiting {
        gaps.add_configs(Reason::OverLimit, &group);
    }
    Ok(searches)
}
