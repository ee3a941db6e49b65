//! Counts the proxy's responses by route and status, from the lines of its access log.
//!
//! Each sample reads the lines that are new since the last one. It sums the responses with the same
//! route and time in a [`ResponseBatch`].
//!
//! The agent's own probes count for no route. [`Sharing`] says what else writes to the file:
//! nothing (`Exclusive`), other text, or Kong's APIs in the proxy's format (`SameFormat`). Requests
//! to the APIs are left out as far as they can be recognised.

mod api_requests;

use std::collections::BTreeMap;

use kctl_kong::admin_api::USER_AGENT;
use kctl_kong::logs::access_log::{ChosenLog, NoLog, read_response};
use kctl_kong::logs::error_log::GATEWAY_ERRORS;
use kctl_kong::logs::log_file::LogFile;
use kctl_log_format::{Response, TimeParser};
use kctl_protocol::routes::{RouteCounts, RouteKey};
use kctl_protocol::time::{Period, Timestamp};
use kctl_reconcile::gateway::ResponseBatch;
use memchr::memmem::Finder;
use rustc_hash::FxHashMap;

use super::log_files::{Sharing, lines, read_chunks};
use super::sent_probes::SentProbes;

/// Older requests say nothing about the present.
pub(super) const MAX_AGE_MS: u64 = 600_000;
/// Most batches with a route in one sample. Further lines count only for the node.
const MAX_BATCHES: usize = 50_000;

/// Finds the route of a response. The second argument is set if the request may have been for the
/// Admin API: it is the first segment of the path, and only a route that names it may match.
pub(super) type Attribute<'a> = dyn FnMut(&Response<'_>, Option<&str>) -> Option<RouteKey> + 'a;

#[derive(Debug)]
pub(super) struct AccessLog {
    pub file: LogFile,
    /// What Kong's settings say about this log, such as its format.
    pub chosen: ChosenLog,
    sharing: Sharing,
    /// The first lines of a request, in a format that has several.
    unfinished: Vec<u8>,
    /// The read buffer. It and `batch_indices` are fields only so that the next sample can reuse
    /// their memory.
    chunk: Vec<u8>,
    batch_indices: FxHashMap<BatchKey, usize>,
}

/// What is new in the log.
#[derive(Debug, Default)]
pub(super) struct Lines {
    /// The responses to clients, oldest first.
    pub batches: Vec<ResponseBatch>,
    pub probes: RouteCounts,
    /// The number of all responses, with probes and outdated lines.
    pub responses: u64,
    /// The lines that lack the log's format. They are counted only if the proxy alone writes to the
    /// file, because then each is a request.
    pub unreadable: u64,
    /// True if each line of the proxy is counted, either in `responses` or in `unreadable`.
    pub is_complete: bool,
    /// With [`Written::Before`], the `unreadable` lines that have a recent time, by second.
    pub unreadable_by_time: BTreeMap<Timestamp, u64>,
}

/// When the new lines of a log were written.
#[derive(Clone, Copy, Debug)]
pub(super) enum Written {
    /// They are all new, so their own times do not matter.
    SinceLastSample,
    /// At any time up to this one, so each needs its own time.
    Before(Timestamp),
}

impl AccessLog {
    pub fn new(file: LogFile, chosen: ChosenLog, sharing: Sharing) -> Self {
        Self {
            file,
            chosen,
            sharing,
            unfinished: Vec::new(),
            chunk: Vec::new(),
            batch_indices: FxHashMap::default(),
        }
    }

    /// Counts the lines that were written since the last call.
    pub fn read(
        &mut self,
        written: Written,
        probes: &mut SentProbes,
        attribute: &mut Attribute<'_>,
    ) -> Lines {
        let batch_indices = &mut self.batch_indices;
        // Expect as many batches as in the last sample, and leave room for a quarter more.
        let batches = Vec::with_capacity(batch_indices.len() + batch_indices.len() / 4);
        batch_indices.clear();
        let mut counter = Counter {
            log: &self.chosen,
            sharing: self.sharing,
            written,
            probes,
            attribute,
            own_user_agent: Finder::new(USER_AGENT.as_str()),
            times: TimeParser::default(),
            clock_lead_ms: Timestamp::steady_lead_ms(),
            batch_indices,
            lines: Lines {
                batches,
                ..Lines::default()
            },
        };
        let mut parse_buffer = Vec::new();
        read_chunks(&mut self.file, &mut self.chunk, |text| {
            for line in lines(text) {
                if self.chosen.format.lines_per_request > 1 {
                    counter.join_lines(line, &mut self.unfinished, &mut parse_buffer);
                } else {
                    counter.count_line(line, &mut parse_buffer);
                }
            }
        });
        let mut lines = counter.lines;
        // Free the memory while there is no traffic.
        if lines.responses == 0 {
            self.chunk = Vec::new();
            self.batch_indices = FxHashMap::default();
        }
        // In a shared file, the proxy's lines can be recognized only by a known format.
        let is_format_known = !matches!(self.chosen.format_problem, Some(NoLog::UnknownFormat(_)));
        lines.is_complete = self.sharing == Sharing::Exclusive || is_format_known;
        sort_batches(&mut lines.batches);
        lines
    }
}

/// Sorts by time. Within one time, the order of the routes makes recording them faster.
fn sort_batches(batches: &mut [ResponseBatch]) {
    batches.sort_by_cached_key(|batch| {
        let time = batch.period.map_or(Timestamp(0), |period| period.earliest);
        (time, batch.route.unwrap_or_default())
    });
}

/// What the lines of a batch share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct BatchKey {
    route: Option<RouteKey>,
    earliest: Option<Timestamp>,
}

/// Turns the new text of the log into [`Lines`].
struct Counter<'a, 'f> {
    log: &'a ChosenLog,
    sharing: Sharing,
    written: Written,
    probes: &'a mut SentProbes,
    attribute: &'a mut Attribute<'f>,
    /// Finds the agent's requests to Kong's APIs.
    own_user_agent: Finder<'static>,
    times: TimeParser,
    /// How far the agent's clock is ahead of the wall clock, whose times the lines have.
    clock_lead_ms: i64,
    /// The index of each batch in `lines`.
    batch_indices: &'a mut FxHashMap<BatchKey, usize>,
    lines: Lines,
}

impl Counter<'_, '_> {
    fn count_line(&mut self, line: &[u8], parse_buffer: &mut Vec<u8>) {
        let has_log_format = self.try_count(line, parse_buffer);
        if !has_log_format {
            self.count_unreadable(line);
        }
    }

    /// Collects the lines of one request in `unfinished`, and counts it with its last line.
    fn join_lines(&mut self, line: &[u8], unfinished: &mut Vec<u8>, parse_buffer: &mut Vec<u8>) {
        unfinished.extend_from_slice(line);
        let line_count = memchr::memchr_iter(b'\n', unfinished).count() + 1;
        if line_count == self.log.format.lines_per_request {
            if self.try_count(unfinished, parse_buffer) {
                unfinished.clear();
                return;
            }
            // These lines are not one request. Perhaps one begins with the second line.
            if let Some(first_end) = memchr::memchr(b'\n', unfinished) {
                unfinished.drain(..=first_end);
            }
        }
        unfinished.push(b'\n');
    }

    /// Counts the response in `line`. Returns false if the line does not have the log's format.
    fn try_count(&mut self, line: &[u8], parse_buffer: &mut Vec<u8>) -> bool {
        let Some(response) = read_response(&self.log.format, line, parse_buffer) else {
            return false;
        };
        let is_api_request = self.sharing != Sharing::Exclusive
            && (api_requests::names_api(&response, &self.log.api_ports)
                || self.own_user_agent.find(line).is_some());
        if !is_api_request {
            self.count_response(&response);
        }
        true
    }

    /// Adds a response of the proxy to the probes or to its batch, unless it is too old.
    fn count_response(&mut self, response: &Response<'_>) {
        self.lines.responses += 1;
        let period = self.parse_time(response.time);
        let is_probe = self.probes.claim(response, period);
        if is_probe {
            self.lines.probes += RouteCounts::of(1, response.status, response.request_time_ms);
            return;
        }
        if period.is_some_and(|period| self.is_outdated(period)) {
            return;
        }

        // This is the logged status, or for gRPC the HTTP equivalent of its own status.
        let effective_status = response.outcome();
        let mut counts = RouteCounts::of(1, effective_status, response.request_time_ms);
        // Blame a server error on the upstream if the upstream sent a 5xx, or if Kong passed its
        // status on unchanged. The latter covers gRPC, whose errors come with HTTP 200.
        let is_passed_on = response.upstream_status == Some(response.status);
        if is_passed_on || matches!(response.upstream_status, Some(500..600)) {
            counts.upstream_errors = counts.server_errors;
        }
        let key = BatchKey {
            route: self.find_route(response),
            earliest: period.map(|period| period.earliest),
        };
        let batch = self.find_or_add_batch(key, period);
        batch.counts += counts;
        // Without the upstream's status, a gateway error may come from a failed upstream or from a
        // plugin. Count it separately, because only the error log can tell which.
        if response.upstream_status.is_none() && GATEWAY_ERRORS.contains(&response.status) {
            batch.gateway_errors += 1;
        }
    }

    fn count_unreadable(&mut self, line: &[u8]) {
        if self.sharing != Sharing::Exclusive || line.is_empty() {
            return;
        }
        // The connections of the stream proxy have their own reader.
        let mut stream_formats = self.log.stream_formats.iter();
        if stream_formats.any(|format| format.read(line, &mut Vec::new()).is_some()) {
            return;
        }
        self.lines.unreadable += 1;
        // nginx's usual formats have the time in the first pair of brackets.
        let time = line.split(|byte| matches!(byte, b'[' | b']')).nth(1);
        if let Some(period) = self.parse_time(time)
            && !self.is_outdated(period)
        {
            let by_time = &mut self.lines.unreadable_by_time;
            *by_time.entry(period.earliest).or_default() += 1;
        }
    }

    fn find_route(&mut self, response: &Response<'_>) -> Option<RouteKey> {
        // With the server's name or port, `try_count` has already left out requests to the APIs.
        let names_server = response.server_name.is_some() || response.server_port.is_some();
        if self.sharing != Sharing::SameFormat || names_server {
            return (self.attribute)(response, None);
        }

        // The line may be from one of Kong's APIs, and only its path can tell.
        let target = response.target?;
        if api_requests::is_monitored_path(target) {
            return None;
        }
        (self.attribute)(response, api_requests::find_admin_segment(target))
    }

    /// The time of a line, but not later than now. `None` if it is unknown or does not matter.
    fn parse_time(&mut self, time: Option<&[u8]>) -> Option<Period> {
        let Written::Before(now) = self.written else {
            return None;
        };
        let period = self.times.parse(time?)?;
        Some(Period {
            earliest: period.earliest.shift_ms(self.clock_lead_ms).min(now),
            latest: period.latest.shift_ms(self.clock_lead_ms).min(now),
        })
    }

    fn is_outdated(&self, period: Period) -> bool {
        matches!(self.written, Written::Before(now) if now.since(period.latest) > MAX_AGE_MS)
    }

    fn find_or_add_batch(
        &mut self,
        mut key: BatchKey,
        period: Option<Period>,
    ) -> &mut ResponseBatch {
        let batches = &mut self.lines.batches;
        if batches.len() >= MAX_BATCHES && !self.batch_indices.contains_key(&key) {
            key.route = None;
        }
        let index = *self.batch_indices.entry(key).or_insert_with(|| {
            batches.push(ResponseBatch {
                route: key.route,
                period,
                ..ResponseBatch::default()
            });
            batches.len() - 1
        });
        &mut batches[index]
    }
}
