//! Reads the counters of answers from Kong's `/metrics` as a stream, with at most one line in
//! memory.
//!
//! The plugin `prometheus` counts what it is configured for: since Kong 3.0
//! `kong_http_requests_total` (with `status_code_metrics`), before it `kong_http_status`. No Kong
//! has both. Both name the code and the route in labels. Since 3.0, `latency_metrics` adds a
//! histogram of times.
#![deny(clippy::disallowed_methods)]

mod counters;

use counters::Counter;
pub use counters::ResponseCounters;

const TIME_BUCKET: &[u8] = b"kong_request_latency_ms_bucket{";
const TIME_SUM: &[u8] = b"kong_request_latency_ms_sum{";
const COUNTERS: [&[u8]; 4] = [
    b"kong_http_requests_total{",
    b"kong_http_status{",
    TIME_BUCKET,
    TIME_SUM,
];
/// Every version also has this metric, even before the first request.
const MARKER_METRIC: &[u8] = b"kong_nginx_metric_errors_total";
/// Longest line that is read, in bytes: many times the length of the names of service, route and
/// consumer. Longer lines are ignored.
const MAX_LINE: usize = 16 << 10;
/// Lua cannot count one by one beyond 2^53, so larger values are not counters.
const MAX_COUNT: f64 = 9e15;

/// Parses a body that arrives in pieces of any size.
#[derive(Debug, Default)]
pub struct Scrape {
    line: Vec<u8>,
    /// Whether to skip the rest of the present line, because it is irrelevant or too long.
    is_skipping: bool,
    counts: Option<ResponseCounters>,
    /// Whether the plugin `prometheus` answers. Then a counter that is missing is zero.
    has_marker: bool,
}

impl Scrape {
    pub fn feed(&mut self, mut bytes: &[u8]) {
        while let Some(at) = memchr::memchr(b'\n', bytes) {
            self.extend_line(&bytes[..at]);
            self.end_line();
            bytes = &bytes[at + 1..];
        }
        self.extend_line(bytes);
    }

    /// The sums. They are zero if the body had only the marker, as before the first request.
    /// `None` if it had neither counters nor the marker, so it was not from `prometheus`.
    pub fn end(mut self) -> Option<ResponseCounters> {
        self.end_line();
        self.counts
            .or(self.has_marker.then(ResponseCounters::default))
    }

    fn extend_line(&mut self, bytes: &[u8]) {
        if self.is_skipping {
            return;
        }
        // One byte beyond the limit is enough to know that the line is too long.
        let room = MAX_LINE + 1 - self.line.len();
        self.line.extend_from_slice(&bytes[..bytes.len().min(room)]);
        self.is_skipping = self.line.len() > MAX_LINE || !may_be_relevant(&self.line);
    }

    fn end_line(&mut self) {
        if !self.is_skipping {
            self.count_line();
        }
        self.line.clear();
        self.is_skipping = false;
    }

    fn count_line(&mut self) {
        if self.line.starts_with(MARKER_METRIC) {
            self.has_marker = true;
        }
        if let Some((route, counter, count)) = parse_counter(&self.line) {
            self.counts
                .get_or_insert_default()
                .add(route, counter, count);
        }
    }
}

/// Whether a line, of which only `start` has arrived, may be one of the metrics that are read.
fn may_be_relevant(start: &[u8]) -> bool {
    COUNTERS
        .iter()
        .chain([&MARKER_METRIC])
        .any(|name| start.starts_with(name) || name.starts_with(start))
}

/// The labels that are read. Their values have no escapes.
#[derive(Default)]
struct Labels<'a> {
    route: &'a str,
    code: &'a str,
    source: &'a str,
    /// The label `le`: the upper bound of a histogram's bucket.
    bound: &'a str,
}

/// Parses a line such as `kong_http_status{route="r",code="503"} 7`. Returns its route, what it
/// counts, and its value.
fn parse_counter(line: &[u8]) -> Option<(&str, Counter, u64)> {
    let name = COUNTERS.into_iter().find(|name| line.starts_with(name))?;
    let (labels, value) = parse_labels(&line[name.len()..])?;
    let counter = match name {
        // The bucket `+Inf` counts all timed responses. The metric `_count` is not used for that:
        // Kong reads it after the buckets, so it may include responses that they lack.
        TIME_BUCKET if labels.bound == "+Inf" => Counter::Timed,
        TIME_BUCKET => Counter::Within(parse_count(labels.bound.as_bytes())?),
        TIME_SUM => Counter::TimeSum,
        _ => Counter::Responses {
            status: labels.code.parse().unwrap_or_default(),
            is_from_upstream: labels.source == "service",
        },
    };
    Some((labels.route, counter, parse_count(value)?))
}

/// Returns the labels, and the text after their closing brace.
fn parse_labels(mut rest: &[u8]) -> Option<(Labels<'_>, &[u8])> {
    let mut labels = Labels::default();
    // Each round consumes one label, `name="value"`, with the comma before it.
    loop {
        rest = rest.trim_prefix(b",");
        if let Some(after_labels) = rest.strip_prefix(b"}") {
            return Some((labels, after_labels));
        }

        let at = rest.iter().position(|b| *b == b'=')?;
        let (name, from_equals_sign) = rest.split_at(at);
        let (value, after_value) = split_at_closing_quote(from_equals_sign.strip_prefix(b"=\"")?)?;
        rest = after_value;
        let label = match name {
            b"route" => &mut labels.route,
            b"code" => &mut labels.code,
            b"source" => &mut labels.source,
            b"le" => &mut labels.bound,
            _ => continue,
        };
        *label = str::from_utf8(value).unwrap_or_default();
    }
}

/// The text before and after the next `"`. A backslash escapes the next character.
fn split_at_closing_quote(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut at: usize = 0;
    loop {
        match *text.get(at)? {
            b'"' => return Some((&text[..at], &text[at + 1..])),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

/// Parses a number as Lua writes it, `12` or `1e+15`. A timestamp may follow, but Kong writes none.
fn parse_count(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?;
    let value: f64 = text.split_ascii_whitespace().next()?.parse().ok()?;
    (0.0..=MAX_COUNT).contains(&value).then_some(value as u64)
}

#[cfg(test)]
mod tests;
