//! Plans the requests of `kctl plugin try`: the probes, which the user gives with `--probe`, and
//! generated ones. Each plugin gets its own copy of a request, from which kctl later derives
//! variants for that plugin. A plan's `document` is the declarative configuration for Kong. Pure.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_protocol::rehearsal::RehearsalTask;
use kctl_protocol::spec::Failure;
use kctl_rehearsal::plan::{
    Coverage, PlannedRequest, PlannedRoute, RehearsalPlan, RequestOrigin, Sample,
};
use kctl_rehearsal::planner::{self, Tasks};
use kctl_rehearsal::stubs::StubAnswers;
use kctl_router::entities::{EntityKind, EntitySource as _, EntityStore, Query};
use serde_json::{Value, json};

use crate::gateway::{self, NAME, ROUTE_ID};
use crate::probes::ProbeWithBody;

const POST_BODY: &str = r#"{"hello":"world"}"#;

/// Plans the probes, or else one GET and one POST, for a gateway that has only kctl's own route.
pub fn for_own_route(
    document: Value,
    plugins: &[PluginName],
    probes: &[ProbeWithBody],
) -> RehearsalPlan {
    let requests = if probes.is_empty() {
        plugins.iter().flat_map(build_default_requests).collect()
    } else {
        build_probe_requests(plugins, probes)
    };
    let route = PlannedRoute {
        label: NAME.into(),
        plugins: plugins.iter().map(PluginName::to_string).collect(),
        ..PlannedRoute::default()
    };
    let coverage = Coverage {
        configurations: 1,
        ..Coverage::default()
    };
    RehearsalPlan {
        document,
        routes: [(ROUTE_ID.into(), route)].into(),
        requests,
        coverage: plugins
            .iter()
            .map(|plugin| (plugin.clone(), coverage.clone()))
            .collect(),
        ..RehearsalPlan::default()
    }
}

/// Plans the probes, and the requests that a rehearsal would send on this gateway.
pub async fn for_files(
    gateway: &Value,
    plugins: &[PluginName],
    probes: &[ProbeWithBody],
) -> Result<RehearsalPlan, Failure> {
    let task = RehearsalTask {
        probes: probes.iter().map(|probe| probe.head.clone()).collect(),
        ..RehearsalTask::default()
    };
    let tasks: Tasks = plugins
        .iter()
        .map(|plugin| (plugin.clone(), task.clone()))
        .collect();
    let store = EntityStore::from_declarative(gateway);
    let mut plan = planner::plan(std::slice::from_ref(&store), &tasks).await?;

    // The planner drops a probe without a route, but a test must check its status. Probes come
    // first, so that they find a plugin's counters and caches untouched.
    let mut requests = build_probe_requests(plugins, probes);
    // Only the planner knows whether a probe's route needs HTTPS.
    for request in &mut requests {
        request.is_https = plan
            .requests
            .iter()
            .any(|planned| planned.is_https && planned.head == request.head);
    }
    requests.extend(
        plan.requests
            .drain(..)
            .filter(|request| !request.is_probe()),
    );
    plan.requests = requests;

    // If all configurations are disabled, the planner writes no document.
    plan.document["_format_version"] = json!("3.0");
    // The planner takes only the consumers that Kong's own plugins need. A plugin may look up any.
    for kind in EntityKind::ALL {
        if kind.is_credential() || matches!(kind, EntityKind::Consumers | EntityKind::Acls) {
            add_missing_entities(&store, kind, &mut plan.document).await?;
        }
    }
    Ok(plan)
}

async fn add_missing_entities(
    store: &EntityStore,
    kind: EntityKind,
    document: &mut Value,
) -> Result<(), Failure> {
    let read_id = |entity: &Value| entity["id"].to_string();
    let known_ids = BTreeSet::from_iter(gateway::list(document, kind.table()).iter().map(read_id));
    let mut add = |entity: Value| {
        if !known_ids.contains(&read_id(&entity)) {
            gateway::append(document, kind.table(), planner::to_declarative(entity));
        }
        ControlFlow::Continue(())
    };
    store.scan(Query::All(kind), &mut add).await
}

/// Removes the configurations of the plugins that this Kong cannot load, and marks them as left out
/// on their routes.
pub fn leave_out_missing_plugins(plan: &mut RehearsalPlan, is_available: impl Fn(&str) -> bool) {
    if let Some(Value::Array(entities)) = plan.document.get_mut("plugins") {
        entities.retain(|entity| entity["name"].as_str().is_some_and(&is_available));
    }
    for route in plan.routes.values_mut() {
        for plugin in &route.plugins {
            if !is_available(plugin) {
                // The value is the plugin's priority, if that is known.
                route.left_out.entry(plugin.clone()).or_default();
            }
        }
    }
}

/// Whether the planner found a route for none of the enabled configurations of some plugin.
pub fn has_plugin_without_route(plan: &RehearsalPlan) -> bool {
    // `gaps` has a reason for each configuration that got no request.
    plan.coverage.iter().any(|(plugin, coverage)| {
        let mut generated = plan.requests.iter().filter(|request| !request.is_probe());
        !coverage.gaps.is_empty() && !generated.any(|request| request.plugin == *plugin)
    })
}

fn build_probe_requests(plugins: &[PluginName], probes: &[ProbeWithBody]) -> Vec<PlannedRequest> {
    let mut requests = Vec::new();
    for plugin in plugins {
        requests.extend(probes.iter().map(|probe| PlannedRequest {
            body: probe.body.clone(),
            ..build_request(plugin, RequestOrigin::Probe, probe.head.clone())
        }));
    }
    requests
}

fn build_default_requests(plugin: &PluginName) -> Vec<PlannedRequest> {
    let sample = Sample {
        route_id: ROUTE_ID.into(),
        consumer_id: None,
        is_spare: false,
        configurations: 1,
    };
    let head = Probe {
        method: "GET".into(),
        path: "/".into(),
        headers: Vec::new(),
        status: None,
        sealed: Vec::new(),
    };
    let get = build_request(plugin, RequestOrigin::Generated(sample), head);

    let mut post = get.clone();
    post.head.method = "POST".into();
    post.head.headers = vec![("content-type".into(), "application/json".into())];
    post.body = POST_BODY.into();
    vec![get, post]
}

fn build_request(plugin: &PluginName, origin: RequestOrigin, head: Probe) -> PlannedRequest {
    PlannedRequest {
        plugin: plugin.clone(),
        origin,
        head,
        body: String::new(),
        is_https: false,
        credentials: Vec::new(),
        stubs: StubAnswers::default(),
        variant: None,
    }
}
