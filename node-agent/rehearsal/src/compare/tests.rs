//! Builds the plans and runs for the tests of each topic.

mod chance;
mod changed_lines;
mod configs;
mod doubts;
mod harm;
mod reports;
mod single_run;

use kctl_protocol::name::PluginName;
use kctl_protocol::probe::Probe;
use kctl_protocol::rehearsal::{RehearsalReport, RehearsalTask, Severity};
use serde_json::json;

use crate::explore::Variant;
use crate::outputs::Outputs;
use crate::plan::{PlannedRequest, PlannedRoute, RehearsalPlan, RequestOrigin, Sample};
use crate::run::{
    Call, ClientResponse, Exchange, Lines, Message, MissingPart, PluginPhase, Run, UpstreamRequest,
};
use crate::stubs::{ServiceAnswer, StubAnswers, StubReply};

/// An upgrade of `guard` on the route `pay`, which has `key-auth` too.
struct Scene {
    plan: RehearsalPlan,
    task: RehearsalTask,
    former: Vec<Run>,
    new: Vec<Run>,
}

impl Scene {
    fn of(request: PlannedRequest, former: Exchange, new: Exchange) -> Self {
        let route = PlannedRoute {
            label: "pay".into(),
            plugins: ["guard", "key-auth"].map(String::from).into(),
            ..PlannedRoute::default()
        };
        let plan = RehearsalPlan {
            document: json!({"plugins": [{"name": "guard", "config": {"key": "Sesame"}}]}),
            routes: [("1".into(), route)].into(),
            ..RehearsalPlan::default()
        };
        let scene = Self {
            plan,
            task: RehearsalTask::default(),
            former: vec![Run::default()],
            new: vec![Run::default()],
        };
        scene.then(request, former, new)
    }

    /// Both releases give the planner's request this status.
    fn unchanged(status: u16) -> Self {
        Self::of(generated(), answer(status), answer(status))
    }

    fn then(mut self, request: PlannedRequest, former: Exchange, new: Exchange) -> Self {
        self.plan.requests.push(request);
        self.again(former, new)
    }

    /// Adds a round to the last request.
    fn again(mut self, former: Exchange, new: Exchange) -> Self {
        let position = self.plan.requests.len() - 1;
        self.former[0]
            .exchanges
            .entry(position)
            .or_default()
            .push(former);
        self.new[0].exchanges.entry(position).or_default().push(new);
        self
    }

    fn route(&mut self) -> &mut PlannedRoute {
        self.plan.routes.get_mut("1").unwrap()
    }

    fn report(&self) -> RehearsalReport {
        if self.plan.changes_configs() {
            return super::compare_change(&self.plan, self.task.intended, &self.former, &self.new)
                .report;
        }
        let tasks = [(plugin(), self.task.clone())].into();
        let verdict = super::compare(&self.plan, &tasks, &self.former, &self.new);
        verdict.reports[&plugin()].clone()
    }

    fn stops(&self) -> bool {
        self.report().failures().next().is_some()
    }

    /// The differences and gaps, without their places.
    fn summarize(&self) -> String {
        let report = self.report();
        let differences = report
            .differences
            .iter()
            .map(|found| format!("{}: {}", found.severity, found.change));
        let gaps = report.gaps.iter().map(|gap| format!("gap: {}", gap.reason));
        differences.chain(gaps).collect::<Vec<_>>().join("; ")
    }

    #[track_caller]
    fn assert_warns_if(&self, assumption: &str) {
        let report = self.report();
        assert_eq!(report.differences[0].severity, Severity::Warning);
        assert_eq!(report.differences[0].assumptions, [assumption]);
    }
}

fn plugin() -> PluginName {
    PluginName::parse("guard").unwrap()
}

fn generated() -> PlannedRequest {
    PlannedRequest {
        plugin: plugin(),
        origin: RequestOrigin::Generated(Sample {
            route_id: "1".into(),
            consumer_id: None,
            is_spare: false,
            configurations: 3,
        }),
        head: Probe::parse("/pay", "", &[], 0).unwrap(),
        body: String::new(),
        is_https: false,
        credentials: Vec::new(),
        stubs: StubAnswers::default(),
        variant: None,
    }
}

fn probe() -> PlannedRequest {
    PlannedRequest {
        origin: RequestOrigin::Probe,
        head: Probe::parse("/pay", "", &["authorization: Bearer t0ken".into()], 0).unwrap(),
        ..generated()
    }
}

fn variant() -> PlannedRequest {
    PlannedRequest {
        variant: Some(Variant::of(0)),
        ..generated()
    }
}

fn reply(status: u16) -> StubReply {
    StubReply {
        status,
        label: status.to_string(),
        ..StubReply::default()
    }
}

fn with_service(service: ServiceAnswer) -> PlannedRequest {
    let mut request = variant();
    request.stubs.service = service;
    request
}

fn with_upstream(status: u16) -> PlannedRequest {
    let mut request = variant();
    request.stubs.upstream = reply(status);
    request
}

fn call(phase: PluginPhase, needs: &[MissingPart]) -> Call {
    Call {
        plugin: "guard".into(),
        phase,
        needs: needs.iter().copied().collect(),
        ..Call::default()
    }
}

fn error(phase: PluginPhase, needs: &[MissingPart]) -> Call {
    Call {
        error: Some("/opt/kong/plugins/guard/handler.lua:7: boom".into()),
        ..call(phase, needs)
    }
}

/// A 200 comes from the upstream, and any other status from the plugin.
fn answer(status: u16) -> Exchange {
    answer_after(&[], status)
}

fn answer_after(needs: &[MissingPart], status: u16) -> Exchange {
    Exchange {
        answer: ClientResponse::Response {
            status,
            message: Message::default(),
        },
        upstream: (status == 200).then(UpstreamRequest::default),
        route_id: Some("1".into()),
        calls: vec![Call {
            has_answered: status != 200,
            ..call(PluginPhase::Access, needs)
        }],
        inputs: Vec::new(),
        lines: Lines::new(),
        outputs: Outputs::default(),
        log: String::new(),
        bypass: None,
    }
}

fn relay(status: u16) -> Exchange {
    Exchange {
        answer: answer(status).answer,
        ..answer(200)
    }
}

fn deny_by_key_auth() -> Exchange {
    let mut exchange = answer_after(&[MissingPart::Database], 401);
    exchange.calls[0].plugin = "key-auth".into();
    exchange
}

fn throw(needs: &[MissingPart]) -> Exchange {
    throw_at(7, "boom", needs)
}

fn throw_at(line: u32, message: &str, needs: &[MissingPart]) -> Exchange {
    let mut exchange = answer_after(needs, 500);
    exchange.calls[0].error =
        Some(format!("/opt/kong/plugins/guard/handler.lua:{line}: {message}").into());
    exchange
}

fn throw_in_filter(needs: &[MissingPart]) -> Exchange {
    Exchange {
        answer: ClientResponse::Broken,
        ..append(answer(200), error(PluginPhase::HeaderFilter, needs))
    }
}

fn append(mut exchange: Exchange, call: Call) -> Exchange {
    exchange.calls.push(call);
    exchange
}

fn forward(headers: &[(&str, &str)], body: &str) -> Exchange {
    let mut exchange = answer(200);
    exchange.upstream.as_mut().unwrap().message = Message {
        headers: headers
            .iter()
            .map(|&(name, value)| (name.into(), value.into()))
            .collect(),
        body: body.into(),
    };
    exchange
}

/// A run with the rounds of one request.
fn run(position: usize, rounds: impl IntoIterator<Item = Exchange>) -> Run {
    Run {
        exchanges: [(position, rounds.into_iter().collect())].into(),
        ..Run::default()
    }
}
