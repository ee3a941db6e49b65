//! Summarizes what the former and the new release did with one request. A rehearsal uses this in
//! its search for further requests that are worth sending.
//!
//! The summary leaves out the values of headers and bodies, because they may have random ids.

use std::collections::BTreeSet;

use super::constants::extend_distinct;
use crate::plan::PlannedRequest;
use crate::run::{Call, ClientResponse, Exchange, MissingPart, PluginInput, Run};

/// A line of the tested plugin that has run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CodeLine {
    /// 0 for the former release, 1 for the new one.
    pub release: usize,
    /// The index of the file among the plugin's files in [`Run::sources`].
    pub file: usize,
    pub number: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestEnding {
    /// The client got the upstream's status.
    Passed,
    /// The request reached the upstream, and the client got another status.
    Replaced(u16),
    /// The client got this status, and the request never reached the upstream.
    Answered(u16),
    /// An uncaught error, or no complete answer.
    Broken,
}

/// How the releases differ on one request. Requests with equal mismatches probably share a cause.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mismatch {
    endings: [RequestEnding; 2],
    /// The file and line of the new release's error.
    error_site: Option<String>,
    /// The headers, and the kinds of output such as `udp`, that only one release has produced.
    differing_names: BTreeSet<String>,
}

#[derive(Debug)]
pub struct Observation {
    /// The inputs that the plugins have read, such as a header. The search varies these.
    pub inputs: Vec<PluginInput>,
    pub lines: BTreeSet<CodeLine>,
    /// With the former and the new release.
    pub endings: [RequestEnding; 2],
    /// `None` if the releases acted alike.
    pub mismatch: Option<Mismatch>,
    pub route_id: Option<String>,
    /// A plugin has answered in place of the upstream.
    pub is_answered: bool,
    /// With both releases, another plugin has answered the request as it was sent.
    pub is_answered_by_other: bool,
}

impl Observation {
    /// `position` is the request's index in the plan, and `runs` are those of the former and the
    /// new release. `None` if neither run has the request. If only one has it, it stands for both.
    pub fn of(request: &PlannedRequest, position: usize, runs: [&Run; 2]) -> Option<Self> {
        let plugin = request.plugin.as_str();
        let [former, new] = runs.map(|run| run.exchanges_of(position).first());
        let as_sent = [former.or(new)?, new.or(former)?];
        // If another plugin answered, the request was sent again without that plugin. Prefer this
        // "bypassed" exchange, because it shows what the tested plugin does.
        let exchanges = as_sent.map(Exchange::bypass_or_self);
        let endings = exchanges.map(|exchange| find_ending(request, exchange));
        // Without a former run, pretend that the request passed there. An error is then a mismatch,
        // so the search looks for a simpler request that causes it.
        let compared_endings = match (former, endings) {
            (None, [_, RequestEnding::Broken]) => [RequestEnding::Passed, RequestEnding::Broken],
            _ => endings,
        };
        let mut observation = Self {
            inputs: Vec::new(),
            lines: BTreeSet::new(),
            endings,
            mismatch: find_mismatch(exchanges, compared_endings),
            route_id: exchanges
                .iter()
                .find_map(|exchange| exchange.route_id.clone()),
            is_answered: exchanges
                .iter()
                .any(|exchange| exchange.answered_by().is_some()),
            is_answered_by_other: as_sent
                .iter()
                .all(|exchange| exchange.answered_by().is_some_and(|name| name != plugin)),
        };
        for (release, run) in runs.into_iter().enumerate() {
            for exchange in run
                .exchanges_of(position)
                .iter()
                .map(Exchange::bypass_or_self)
            {
                extend_distinct(&mut observation.inputs, exchange.inputs.iter().cloned());
                observation
                    .lines
                    .extend(list_lines(exchange, plugin, run, release));
            }
        }
        // If the new release throws after it has read the upstream's reply, vary that reply to find
        // out whether it is the cause.
        if exchanges[1]
            .handler_calls()
            .any(throws_after_reading_upstream)
        {
            extend_distinct(&mut observation.inputs, [PluginInput::UpstreamStatus]);
        }
        // A plugin that walks a Lua table reads in another order in each process.
        observation.inputs.sort();
        Some(observation)
    }

    pub fn has_passed(&self) -> bool {
        self.endings
            .iter()
            .any(|ending| matches!(ending, RequestEnding::Passed | RequestEnding::Replaced(_)))
    }
}

fn throws_after_reading_upstream(call: &Call) -> bool {
    let has_read = call.needs.contains(&MissingPart::UpstreamStatus)
        || call.needs.contains(&MissingPart::UpstreamAnswer);
    has_read && call.error.is_some()
}

fn list_lines(exchange: &Exchange, plugin: &str, run: &Run, release: usize) -> Vec<CodeLine> {
    let (Some(sources), Some(ran)) = (run.sources.get(plugin), exchange.lines.get(plugin)) else {
        return Vec::new();
    };
    let mut lines = Vec::new();
    for (file, name) in sources.keys().enumerate() {
        let numbers = ran.get(name).into_iter().flatten();
        lines.extend(numbers.map(|&number| CodeLine {
            release,
            file,
            number,
        }));
    }
    lines
}

fn find_ending(request: &PlannedRequest, exchange: &Exchange) -> RequestEnding {
    match exchange.status() {
        None => RequestEnding::Broken,
        Some(_) if find_error(exchange).is_some() => RequestEnding::Broken,
        Some(status) if exchange.upstream.is_none() => RequestEnding::Answered(status),
        Some(status) if status == request.stubs.upstream.status => RequestEnding::Passed,
        Some(status) => RequestEnding::Replaced(status),
    }
}

fn find_error(exchange: &Exchange) -> Option<&str> {
    exchange.handler_calls().find_map(Call::expose_error)
}

fn find_mismatch([former, new]: [&Exchange; 2], endings: [RequestEnding; 2]) -> Option<Mismatch> {
    let differing_names = &list_headers_and_channels(former) ^ &list_headers_and_channels(new);
    if endings[0] == endings[1] && differing_names.is_empty() {
        return None;
    }
    let error = find_error(new).and_then(|error| error.split_once(": "));
    Some(Mismatch {
        endings,
        error_site: error.map(|(site, _)| site.to_owned()),
        differing_names,
    })
}

fn list_headers_and_channels(exchange: &Exchange) -> BTreeSet<String> {
    let mut messages = Vec::from_iter(exchange.upstream.iter().map(|request| &request.message));
    if let ClientResponse::Response { message, .. } = &exchange.answer {
        messages.push(message);
    }
    let headers = messages.into_iter().flat_map(|message| &message.headers);
    let outputs = exchange.outputs.list_recorded().iter();
    let channels = outputs.map(|output| output.channel.as_str().to_owned());
    headers
        .map(|(name, _)| name.clone())
        .chain(channels)
        .collect()
}
