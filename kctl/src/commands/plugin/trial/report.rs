//! The result of a *trial*, one run of `kctl plugin try`, as `-o json` prints it. Pure.
//!
//! The *stand-in* is kctl's imitation of Kong, for a machine without one. `intended` has the
//! effects that the user allows with `--accept`. An *exchange* is the record of one sent request:
//! Kong's answer, what the upstream got, and the calls of plugins.

use std::collections::{BTreeMap, BTreeSet};

use kctl_rehearsal::plan::{Plan, Request};
use kctl_rehearsal::run::{Answer, Call, Exchange, Message, Run};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::rehearsal::{IntendedEffects, RehearsalReport};
use serde::Serialize;

use super::kong::TrialKong;
use super::log::{self, LogLine};
use super::staged::Staged;
use super::verdict;

const NEEDS_REAL_KONG: &str =
    "the stand-in cannot call a plugin that uses go-pdk; put a real `kong` into PATH";

#[derive(Serialize)]
pub struct Report {
    pub plugin: String,
    pub version: String,
    pub kong_version: String,
    pub stand_in: bool,
    /// What the plugin logged before the first request.
    pub start_log: Vec<LogLine>,
    pub requests: Vec<RequestReport>,
    /// How the plugin differs from the release that `--against` names.
    pub comparison: Option<RehearsalReport>,
    pub warnings: BTreeSet<String>,
    /// Everything that fails the trial, each once.
    pub problems: Vec<Fault>,
    /// `--accept rehearsal` has turned problems into warnings.
    pub has_accepted_problems: bool,
}

#[derive(Serialize)]
pub struct RequestReport {
    pub method: String,
    pub path: String,
    /// `None` without a complete answer.
    pub response: Option<ResponseReport>,
    /// `None` if the request did not reach the upstream.
    pub upstream: Option<UpstreamReport>,
    pub log: Vec<LogLine>,
    pub problems: Vec<Fault>,
}

#[derive(Serialize)]
pub struct ResponseReport {
    pub status: u16,
    #[serde(flatten)]
    pub content: Content,
}

#[derive(Serialize)]
pub struct UpstreamReport {
    /// Where Kong would have sent the request.
    pub address: String,
    pub method: String,
    pub path: String,
    #[serde(flatten)]
    pub content: Content,
}

#[derive(Serialize)]
pub struct Content {
    pub headers: BTreeMap<String, Vec<String>>,
    pub body: String,
}

impl Report {
    pub fn new(
        kong: &TrialKong,
        release: &Staged<'_>,
        plan: &Plan,
        run: &Run,
        comparison: Option<RehearsalReport>,
        intended: IntendedEffects,
    ) -> Self {
        let mut report = Self {
            plugin: release.plugin().to_string(),
            version: release.loaded.package.version.clone(),
            kong_version: kong.dialect.version.to_string(),
            stand_in: kong.is_stand_in,
            start_log: log::select(&run.start_log, &run.background, release),
            requests: Vec::new(),
            problems: Vec::from_iter(comparison.as_ref().and_then(verdict::check_comparison)),
            comparison,
            warnings: BTreeSet::new(),
            has_accepted_problems: false,
        };
        // `background` has the plugin's calls outside of requests, such as `init_worker`.
        report.add_problems(&verdict::find_errors(&run.background, release));
        report.warn_of_needs(&run.background);

        for (index, request) in plan.requests.iter().enumerate() {
            match run.exchanges_of(index).first() {
                Some(exchange) => report.add_sent(request, exchange, release, intended),
                None => report.add_unsent(request, intended),
            }
        }
        if intended.findings {
            report.accept_problems();
        }
        report
    }

    fn accept_problems(&mut self) {
        self.has_accepted_problems = !self.problems.is_empty();
        self.warnings
            .extend(self.problems.drain(..).map(|problem| problem.message));
    }

    fn add_sent(
        &mut self,
        request: &Request,
        exchange: &Exchange,
        release: &Staged<'_>,
        intended: IntendedEffects,
    ) {
        let mut request_report = RequestReport::new(request, exchange, release, intended);
        let needs_real_kong = self.stand_in && !release.loaded.package.runtime().is_lua();
        if needs_real_kong {
            for problem in &mut request_report.problems {
                problem.hint = NEEDS_REAL_KONG.into();
            }
        }
        self.add_problems(&request_report.problems);
        self.warn_of_needs(&exchange.calls);
        self.requests.push(request_report);
    }

    fn add_problems(&mut self, problems: &[Fault]) {
        for problem in problems {
            if !self.problems.contains(problem) {
                self.problems.push(problem.clone());
            }
        }
    }

    /// Warns of what the plugin asked for and the temporary Kong lacks, such as the network.
    fn warn_of_needs(&mut self, calls: &[Call]) {
        let needs = calls.iter().flat_map(|call| &call.needs).copied();
        self.warnings
            .extend(needs.filter_map(verdict::describe_need));
    }

    /// Reports a request that was not sent, after a hang or at the time limit. That is only a
    /// warning if an earlier problem explains it, or if the user accepts a slow plugin.
    fn add_unsent(&mut self, request: &Request, intended: IntendedEffects) {
        let message = format!("{} was not sent, because the run ended early", request.head);
        if self.problems.is_empty() && !intended.slower {
            let fault = Fault::new(Code::NO_ANSWER, message).hint("try it as the only --probe");
            self.problems.push(fault);
        } else {
            self.warnings.insert(message);
        }
    }
}

impl RequestReport {
    fn new(
        request: &Request,
        exchange: &Exchange,
        release: &Staged<'_>,
        intended: IntendedEffects,
    ) -> Self {
        let mut problems = match exchange.answer {
            // Kong throws when it loses a plugin server, which would hide the crash.
            Answer::Crashed => Vec::new(),
            _ => verdict::find_errors(&exchange.calls, release),
        };
        // After an uncaught error, a bad answer is only its consequence.
        if problems.is_empty() {
            problems.extend(verdict::check_answer(request, exchange, intended));
        }
        let response = match &exchange.answer {
            Answer::Response { status, message } => Some(ResponseReport {
                status: *status,
                content: message.into(),
            }),
            Answer::Broken | Answer::TimedOut | Answer::Crashed => None,
        };
        let upstream = exchange.upstream.as_ref().map(|upstream| UpstreamReport {
            address: upstream.address.clone(),
            method: upstream.method.clone(),
            path: upstream.path.clone(),
            content: Content::from(&upstream.message),
        });
        Self {
            method: request.head.method.clone(),
            path: request.head.path.clone(),
            response,
            upstream,
            log: log::select(&exchange.log, &exchange.calls, release),
            problems,
        }
    }
}

impl From<&Message> for Content {
    fn from(message: &Message) -> Self {
        let mut headers: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, value) in &message.headers {
            headers.entry(name.clone()).or_default().push(value.clone());
        }
        Self {
            headers,
            body: String::from_utf8_lossy(&message.body).into_owned(),
        }
    }
}
