//! Chooses the routes and requests of a rehearsal from Kong's entities. It reads them only through
//! a [`Source`]. A *row* is the JSON of an entity, as the Admin API shows it.
//!
//! | Step | Module | With |
//! |---|---|---|
//! | Read all plugin configurations | `catalog` | `bundled` |
//! | Choose a route for each distinct one | `samples` | `variety`, `places`, `lookup` |
//! | Find the routes and consumers of probes | `probes` | `credentials` |
//! | Invent requests that reach the routes | `routing` | `draft`, `condition`, `pattern` |
//! | Write the declarative configuration | `document` | |

mod bundled;
mod catalog;
mod credentials;
mod document;
mod gaps;
mod lookup;
mod places;
mod probes;
mod routing;
mod samples;
mod variety;

use std::collections::BTreeMap;

use kctl_shared::name::PluginName;
use kctl_shared::rehearsal::RehearsalTask;
use kctl_shared::spec::Failure;

use crate::entities::Source;
use crate::plan::{Coverage, Origin, Plan, Request, Sample};
use catalog::Catalog;
use document::Contents;
use gaps::{Gaps, Reason};
use lookup::Lookup;

pub use samples::MAX_SAMPLES;

pub type Tasks = BTreeMap<PluginName, RehearsalTask>;

/// Plans the rehearsal of the plugins in `tasks`.
///
/// Each workspace has its own names and global plugins, so a document can hold only one. The plan
/// takes the workspace with the most configurations of these plugins.
///
/// # Errors
/// Those of the source, and if the configurations are too large to keep in memory.
pub async fn plan(workspaces: &[impl Source], tasks: &Tasks) -> Result<Plan, Failure> {
    let mut coverage: BTreeMap<_, _> = tasks
        .keys()
        .map(|plugin| (plugin.clone(), Coverage::default()))
        .collect();
    let mut chosen = None;
    let mut highest_count = 0;
    for source in workspaces {
        let catalog = Catalog::read(source, tasks).await?;
        for (plugin, coverage) in &mut coverage {
            coverage.configurations += catalog.count(plugin);
        }
        let count: u32 = tasks.keys().map(|plugin| catalog.count(plugin)).sum();
        if count > highest_count {
            highest_count = count;
            chosen = Some((source, catalog));
        }
    }
    match chosen {
        Some((source, catalog)) => {
            plan_workspace(&Lookup::new(source, &catalog), tasks, coverage).await
        }
        None => Ok(Plan {
            coverage,
            ..Plan::default()
        }),
    }
}

async fn plan_workspace(
    lookup: &Lookup<'_>,
    tasks: &Tasks,
    mut coverage: BTreeMap<PluginName, Coverage>,
) -> Result<Plan, Failure> {
    let mut contents = Contents::default();
    let mut choices = Vec::new();
    let mut probes = Vec::new();
    for (plugin, coverage) in &mut coverage {
        let mut gaps = Gaps::default();
        let count = lookup.catalog.count(plugin);
        if count < coverage.configurations {
            gaps.add(Reason::OtherWorkspace, "other workspaces".into());
        }
        if count > 0 {
            choices.extend(samples::choose(lookup, plugin, &mut gaps).await?);
            probes.extend(
                probes::plan(
                    lookup,
                    plugin,
                    &tasks[plugin].probes,
                    &mut contents,
                    &mut gaps,
                )
                .await?,
            );
        }
        coverage.gaps = gaps.describe(lookup).await?;
    }

    let sampled_routes = choices.iter().map(|choice| &choice.route).collect();
    let visits = routing::arrange(sampled_routes, &probes, &mut contents.routes);
    let mut requests = Vec::new();
    for choice in &choices {
        let visit = &visits[choice.route.id()];
        let sample = Sample {
            route_id: visit.route_id.clone(),
            consumer_id: choice.consumer_id.clone(),
            configurations: choice.configurations,
        };
        contents.consumer_ids.extend(choice.consumer_id.clone());
        requests.extend(visit.requests.iter().map(|request| Request {
            plugin: choice.plugin.clone(),
            origin: Origin::Generated(sample.clone()),
            head: request.to_head(),
            body: request.body().to_owned(),
            is_https: request.is_https,
        }));
    }
    requests.extend(probes);

    Ok(Plan {
        document: contents.write_document(lookup).await?,
        routes: contents.describe_routes(lookup.catalog),
        requests,
        coverage,
        secrets: Vec::new(),
    })
}

#[cfg(test)]
mod tests;
