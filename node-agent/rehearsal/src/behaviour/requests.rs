//! Converts the requests of a plan to a [`Behaviour`], the file of `plugin try --save`, and back.
//!
//! The file has groups of requests. A group begins with a base request from the planner. The rest
//! are its variants: the same request with edited inputs.
//!
//! Fake servers, the stubs, answer for the upstream and for any other service that a plugin calls.
//! The file has their answers too. It has no secrets:
//!
//! - `hide` replaces them with placeholders. `fill` puts the present values back.
//! - `fill_request` is `fill` for text that is sent. It fails for an environment variable that
//!   neither the gateway nor a probe uses.
//! - `mask` replaces them with `****` for good, in names, which are only displayed.

use kctl_protocol::probe::Probe;

use super::format::{
    Behaviour, Meaning, SavedEffect, SavedReply, SavedRequest, SavedRequestGroup, SavedSeries,
    ServiceReply,
};
use super::secrets::BehaviourSecrets;
use super::selection::rank_for_sending;
use crate::explore::{self, RequestSeries, Variant};
use crate::plan::{
    ClientKind, InventedCredential, PlannedRequest, RehearsalPlan, RequestOrigin, Sample,
};
use crate::stubs::{ServiceAnswer, StubAnswers, StubReply};

/// What the saved requests need, and the present gateway lacks.
#[derive(Debug, PartialEq, Eq)]
pub enum Missing {
    Route(String),
    /// The value of the placeholder with this name.
    Value(String),
}

/// The requests of a file on the present gateway.
#[derive(Debug)]
pub struct Restored<'a> {
    pub plan: RehearsalPlan,
    pub(super) behaviour: &'a Behaviour,
    /// One for each request of the plan.
    pub(super) expectations: Vec<Expectation<'a>>,
}

/// What the file says about a request: its route, and what the plugins did with it.
#[derive(Debug)]
pub(super) struct Expectation<'a> {
    pub route_id: Option<String>,
    pub results: &'a [SavedEffect],
}

/// Starts the group of `base`, without any request.
pub(super) fn save_group(base: &PlannedRequest, route: Option<String>) -> SavedRequestGroup {
    SavedRequestGroup {
        plugin: base.plugin.clone(),
        route,
        probe: base.is_probe(),
        https: base.is_https,
        consumer: base.sample().and_then(|sample| sample.consumer_id.clone()),
        credentials: Vec::from_iter(
            base.credentials
                .iter()
                .map(|credential| credential.plugin.clone()),
        ),
        requests: Vec::new(),
    }
}

pub(super) fn save_request(
    request: &PlannedRequest,
    results: Vec<SavedEffect>,
    secrets: &BehaviourSecrets,
) -> SavedRequest {
    let upstream = &request.stubs.upstream;
    SavedRequest {
        name: secrets.mask(&explore::describe(request)),
        method: request.head.method.clone(),
        path: secrets.hide(&request.head.path),
        headers: save_headers(&request.head.headers, secrets),
        body: secrets.hide(&request.body),
        expected_status: request.head.status,
        upstream_answers: (*upstream != StubReply::default())
            .then(|| save_reply(upstream, secrets)),
        service_answers: save_service(&request.stubs.service, secrets),
        series: request.series().map(|series| SavedSeries {
            id: u16::try_from(series.id).unwrap_or(u16::MAX),
            times: u16::try_from(series.times).unwrap_or(u16::MAX),
        }),
        results,
    }
}

fn save_service(answer: &ServiceAnswer, secrets: &BehaviourSecrets) -> Option<ServiceReply> {
    let (meaning, reply) = match answer {
        // A refused connection is the default, and has no reply to save.
        ServiceAnswer::Refuses => return None,
        ServiceAnswer::Fails(reply) => (Meaning::Fails, reply),
        ServiceAnswer::Denies(reply) => (Meaning::Denies, reply),
        ServiceAnswer::Agrees(reply) => (Meaning::Agrees, reply),
    };
    Some(ServiceReply {
        meaning,
        reply: save_reply(reply, secrets),
    })
}

fn save_reply(reply: &StubReply, secrets: &BehaviourSecrets) -> SavedReply {
    SavedReply {
        name: secrets.mask(&reply.label),
        status: reply.status,
        headers: save_headers(&reply.headers, secrets),
        body: secrets.hide(&reply.body),
    }
}

fn save_headers(headers: &[(String, String)], secrets: &BehaviourSecrets) -> Vec<String> {
    headers
        .iter()
        .map(|(name, value)| secrets.hide(&format!("{name}: {value}")))
        .collect()
}

/// Replaces the requests of the `present` plan with the saved ones.
pub fn restore_plan<'a>(
    behaviour: &'a Behaviour,
    present: &RehearsalPlan,
    secrets: &BehaviourSecrets,
) -> Result<Restored<'a>, Missing> {
    let mut pairs = Vec::new();
    // A variant refers to its base request by position. The sort below puts all base requests
    // first and keeps their order, so that position is the index of the group.
    for (base_position, group) in behaviour.groups.iter().enumerate() {
        let route_id = find_route(group, present, secrets)?;
        let origin = restore_origin(group, route_id.as_deref(), present);
        for (index, saved) in group.requests.iter().enumerate() {
            let mut request = restore_request(group, origin.clone(), saved, secrets)?;
            let series = saved.series.map(restore_series);
            request.variant =
                (index > 0).then(|| Variant::restore(base_position, saved.name.clone(), series));
            let expectation = Expectation {
                route_id: route_id.clone(),
                results: &saved.results,
            };
            pairs.push((request, expectation));
        }
    }
    pairs.sort_by_key(|(request, _)| rank_for_sending(request));
    let (requests, expectations) = pairs.into_iter().unzip();
    let plan = RehearsalPlan {
        requests,
        ..present.clone()
    };
    Ok(Restored {
        plan,
        behaviour,
        expectations,
    })
}

/// A series is a sequence of requests, of which one is sent many `times`.
fn restore_series(saved: SavedSeries) -> RequestSeries {
    RequestSeries {
        id: saved.id.into(),
        times: saved.times.into(),
        // The remark is a suffix of the request's name, and the saved name includes it already.
        remark: String::new(),
    }
}

/// The present id of the group's route. The file names the route by its label.
fn find_route(
    group: &SavedRequestGroup,
    present: &RehearsalPlan,
    secrets: &BehaviourSecrets,
) -> Result<Option<String>, Missing> {
    let Some(saved) = &group.route else {
        return Ok(None);
    };
    let label = secrets.fill(saved)?;
    match present
        .routes
        .iter()
        .find(|(_, route)| route.label == label)
    {
        Some((id, _)) => Ok(Some(id.clone())),
        None => Err(Missing::Route(saved.clone())),
    }
}

fn restore_origin(
    group: &SavedRequestGroup,
    route_id: Option<&str>,
    present: &RehearsalPlan,
) -> RequestOrigin {
    if group.probe {
        return RequestOrigin::Probe;
    }
    let route_id = route_id.unwrap_or_default();
    // A sample is the configuration that a request tests, on one route. The file has only its route
    // and consumer, so copy the other fields from the same sample in the present plan.
    let planned = present
        .requests
        .iter()
        .filter(|request| request.plugin == group.plugin)
        .filter_map(PlannedRequest::sample)
        .find(|sample| sample.route_id == route_id && sample.consumer_id == group.consumer);
    RequestOrigin::Generated(Sample {
        route_id: route_id.to_owned(),
        consumer_id: group.consumer.clone(),
        is_spare: planned.is_some_and(|sample| sample.is_spare),
        configurations: planned.map_or(0, |sample| sample.configurations),
    })
}

fn restore_request(
    group: &SavedRequestGroup,
    origin: RequestOrigin,
    saved: &SavedRequest,
    secrets: &BehaviourSecrets,
) -> Result<PlannedRequest, Missing> {
    let credentials = group.credentials.iter().map(|plugin| InventedCredential {
        plugin: plugin.clone(),
        // The headers or arguments that carry it. Only the search for new variants needs them.
        inputs: Vec::new(),
        holder: ClientKind::Usual,
    });
    Ok(PlannedRequest {
        plugin: group.plugin.clone(),
        origin,
        head: Probe {
            method: saved.method.clone(),
            path: secrets.fill_request(&saved.path)?,
            headers: restore_headers(&saved.headers, secrets)?,
            status: saved.expected_status,
            sealed: Vec::new(),
        },
        body: secrets.fill_request(&saved.body)?,
        is_https: group.https,
        credentials: credentials.collect(),
        stubs: restore_stubs(saved, secrets)?,
        variant: None,
    })
}

fn restore_stubs(saved: &SavedRequest, secrets: &BehaviourSecrets) -> Result<StubAnswers, Missing> {
    let mut stubs = StubAnswers::default();
    if let Some(reply) = &saved.upstream_answers {
        stubs.upstream = restore_reply(reply, secrets)?;
    }
    if let Some(service) = &saved.service_answers {
        let reply = restore_reply(&service.reply, secrets)?;
        stubs.service = match service.meaning {
            Meaning::Fails => ServiceAnswer::Fails(reply),
            Meaning::Denies => ServiceAnswer::Denies(reply),
            Meaning::Agrees => ServiceAnswer::Agrees(reply),
        };
    }
    Ok(stubs)
}

fn restore_reply(saved: &SavedReply, secrets: &BehaviourSecrets) -> Result<StubReply, Missing> {
    Ok(StubReply {
        status: saved.status,
        headers: restore_headers(&saved.headers, secrets)?,
        body: secrets.fill_request(&saved.body)?,
        label: saved.name.clone(),
    })
}

fn restore_headers(
    lines: &[String],
    secrets: &BehaviourSecrets,
) -> Result<Vec<(String, String)>, Missing> {
    let mut headers = Vec::new();
    for line in lines {
        let line = secrets.fill_request(line)?;
        let (name, value) = line.split_once(':').unwrap_or((&line, ""));
        let value = value.trim_prefix(' ');
        headers.push((name.to_owned(), value.to_owned()));
    }
    Ok(headers)
}
