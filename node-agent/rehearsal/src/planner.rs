//! Chooses the routes and requests of a rehearsal from Kong's entities.
//!
//! | Step | Module |
//! |---|---|
//! | Read all plugin configurations into a catalog | `catalog` |
//! | Choose the samples: distinct configurations, each with a route that uses it | `samples` |
//! | For a change of configurations, merge the samples and add further routes | `affected` |
//! | Find the routes and credentials of the probes, the user's own requests | `probes` |
//! | Generate requests that reach the routes of the samples | `routing` |
//! | Invent credentials that take them past Kong's authentication | `login` |
//! | Write the *document*: the declarative configuration for the rehearsal's Kongs | `document` |
//!
//! A *spare* sample repeats another's configuration on a further route, and gets a single request.
//! What a step has to leave out becomes a gap, which the report names with its reason.

mod affected;
mod blind_spots;
mod bundled;
mod catalog;
mod credentials;
mod document;
mod gaps;
mod login;
mod lookup;
mod pin;
mod places;
mod probes;
mod route_search;
mod routing;
mod samples;
mod substitutes;
mod variety;

use std::collections::BTreeMap;

use kctl_protocol::name::PluginName;
use kctl_protocol::rehearsal::RehearsalTask;
use kctl_protocol::spec::Failure;
use kctl_router::entities::EntitySource;
use kctl_router::matching::draft::Scheme;

use crate::plan::{
    Coverage, PlannedRequest, RehearsalPlan, RehearsalSubject, RequestOrigin, Sample,
};
use crate::stubs::StubAnswers;
use catalog::ConfigCatalog;
use document::Contents;
pub use document::id_of_copy;
use gaps::{GapReason, Gaps};
use login::{Attempt, Logins};
use lookup::Lookup;
use samples::ChosenSample;

pub(crate) use bundled::replaces_upstream;
pub use catalog::GatewayChange;
pub use document::{list_needed_plugins, rewrite_configs, to_declarative};
pub use samples::MAX_SAMPLES;

pub(crate) const INVENTED_TAG: &str = "kctl-rehearsal";

/// The plugins to rehearse.
pub type Tasks = BTreeMap<PluginName, RehearsalTask>;

/// Plans the rehearsal of the plugins in `tasks`.
///
/// Each workspace has its own names and global plugins, so a document can hold only one. The plan
/// takes the workspace with the most configurations of these plugins.
///
/// # Errors
/// Those of the source, and if the configurations are too large to keep in memory.
pub async fn plan(
    workspaces: &[impl EntitySource],
    tasks: &Tasks,
) -> Result<RehearsalPlan, Failure> {
    let mut coverage: BTreeMap<_, _> = tasks
        .keys()
        .map(|plugin| (plugin.clone(), Coverage::default()))
        .collect();
    let mut busiest_workspace = None;
    let mut highest_count = 0;
    for source in workspaces {
        let catalog = ConfigCatalog::read(source, tasks).await?;
        for (plugin, coverage) in &mut coverage {
            coverage.configurations += catalog.count(plugin);
        }
        let count: u32 = tasks.keys().map(|plugin| catalog.count(plugin)).sum();
        if count > highest_count {
            highest_count = count;
            busiest_workspace = Some((source, catalog));
        }
    }
    match busiest_workspace {
        Some((source, catalog)) => {
            plan_workspace(&Lookup::new(source, &catalog), tasks, coverage).await
        }
        // No workspace configures these plugins, so there is nothing to send.
        None => Ok(RehearsalPlan {
            coverage,
            ..RehearsalPlan::default()
        }),
    }
}

/// Plans the rehearsal of a change of configurations in one workspace.
///
/// The plan's `coverage` has each changed plugin's number of configurations, and its gaps. It is
/// empty if no enabled configuration changes. A moved one counts in its old and its new scope.
///
/// # Errors
/// Those of [`plan`], and `NAME_INVALID` for the name of a changed plugin.
pub async fn plan_change(
    source: &impl EntitySource,
    change: &GatewayChange,
) -> Result<RehearsalPlan, Failure> {
    let catalog = ConfigCatalog::read_change(source, change).await?;
    let lookup = Lookup::new(source, &catalog);
    let mut gaps = BTreeMap::new();
    for name in catalog.list_changed_plugins() {
        let plugin = PluginName::parse_original(&name)
            .map_err(|fault| Failure::new(fault.code, fault.message))?;
        gaps.insert(plugin, Gaps::default());
    }
    let samples = affected::choose(&lookup, &mut gaps).await?;
    let coverage = describe_coverage(&lookup, &samples, gaps).await?;

    let mut contents = Contents::default();
    let requests = plan_samples(Logins::new(&lookup), &samples, &[], &mut contents).await;
    let [document, new_document] = contents.write_documents(&lookup).await?;
    Ok(RehearsalPlan {
        subject: RehearsalSubject::Configurations(new_document),
        document,
        routes: contents.describe_routes(&catalog),
        requests,
        coverage,
        absent_consumers: contents.absent_consumers,
        ..RehearsalPlan::default()
    })
}

async fn describe_coverage(
    lookup: &Lookup<'_>,
    samples: &[ChosenSample],
    gaps_by_plugin: BTreeMap<PluginName, Gaps>,
) -> Result<BTreeMap<PluginName, Coverage>, Failure> {
    let mut coverage = BTreeMap::new();
    for (plugin, gaps) in gaps_by_plugin {
        let configurations = lookup.catalog.count(&plugin);
        let mut gaps = gaps.describe(lookup, &plugin).await?;
        gaps.extend(blind_spots::list(lookup.catalog, plugin.as_str(), samples));
        let of_plugin = Coverage {
            configurations,
            gaps,
        };
        coverage.insert(plugin, of_plugin);
    }
    Ok(coverage)
}

/// `coverage` comes with the number of each plugin's configurations in all workspaces.
async fn plan_workspace(
    lookup: &Lookup<'_>,
    tasks: &Tasks,
    mut coverage: BTreeMap<PluginName, Coverage>,
) -> Result<RehearsalPlan, Failure> {
    let mut contents = Contents::default();
    let mut samples = Vec::new();
    let mut probe_requests = Vec::new();
    for (plugin, coverage) in &mut coverage {
        let mut gaps = Gaps::default();
        let configurations_here = lookup.catalog.count(plugin);
        if configurations_here < coverage.configurations {
            gaps.add(GapReason::OtherWorkspace, "other workspaces".into());
        }
        if configurations_here > 0 {
            let configs = samples::list_usable(lookup.catalog, plugin, &mut gaps);
            let chosen = samples::choose(lookup, plugin, &configs, MAX_SAMPLES, &mut gaps).await?;
            let spares = affected::find_spares(lookup, plugin, &configs, &chosen).await?;
            samples.extend(chosen.into_iter().chain(spares));
            let probes = &tasks[plugin].probes;
            let requests = probes::plan(lookup, plugin, probes, &mut contents, &mut gaps).await?;
            probe_requests.extend(requests);
        }
        coverage.gaps = gaps.describe(lookup, plugin).await?;
        coverage.gaps.extend(blind_spots::list_missing_partials(
            lookup.catalog,
            plugin.as_str(),
            &samples,
        ));
    }

    let logins = Logins::new(lookup);
    let mut requests = plan_samples(logins, &samples, &probe_requests, &mut contents).await;
    requests.extend(probe_requests);
    // This catalog has no changed configurations, so the old and the new document are equal.
    let [document, _] = contents.write_documents(lookup).await?;
    Ok(RehearsalPlan {
        document,
        routes: contents.describe_routes(lookup.catalog),
        requests,
        coverage,
        absent_consumers: contents.absent_consumers,
        // The caller adds the rest, because only it knows Kong's variables and ports.
        ..RehearsalPlan::default()
    })
}

/// Returns the requests for `samples`, and adds their routes and consumers to `contents`.
async fn plan_samples(
    mut logins: Logins<'_>,
    samples: &[ChosenSample],
    probes: &[PlannedRequest],
    contents: &mut Contents,
) -> Vec<PlannedRequest> {
    let by_route = routing::plan_requests(samples, probes, &contents.routes);
    let mut requests = Vec::new();
    for sample in samples {
        let planned = &by_route[&sample.route.real_id];
        contents.add_route(planned.route.clone());
        contents.consumer_ids.extend(sample.consumer_id.clone());
        let mut drafts = planned.requests.clone();
        if sample.is_spare {
            drafts.truncate(1);
        }
        let mut sample = sample.clone();
        // An attempt is one request for the route, with or without invented credentials.
        let attempts = if logins.is_for_anonymous(&sample).await {
            // The sample's consumer is an auth plugin's `anonymous`. Kong assigns requests without
            // credentials to that consumer by itself, so the rehearsal need not set it.
            sample.consumer_id = None;
            drafts.iter().map(Attempt::without_credentials).collect()
        } else {
            logins.plan_attempts(&sample, &drafts).await
        };
        requests.extend(list_requests(&sample, planned.route.id(), attempts));
    }
    contents.inventions = logins.inventions;
    requests
}

fn list_requests(
    chosen: &ChosenSample,
    route_id: &str,
    attempts: Vec<Attempt>,
) -> Vec<PlannedRequest> {
    let sample = Sample {
        route_id: route_id.to_owned(),
        consumer_id: chosen.consumer_id.clone(),
        is_spare: chosen.is_spare,
        configurations: chosen.configurations,
    };
    let to_request = |attempt: Attempt| PlannedRequest {
        plugin: chosen.plugin.clone(),
        origin: RequestOrigin::Generated(sample.clone()),
        head: attempt.draft.to_head(),
        body: attempt.body,
        is_https: attempt.draft.scheme == Scheme::Https,
        credentials: attempt.credentials,
        stubs: StubAnswers::default(),
        variant: None,
    };
    attempts.into_iter().map(to_request).collect()
}

#[cfg(test)]
mod tests;
