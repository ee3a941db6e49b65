//! Reads the counters of answers from Kong's `/metrics` as a stream, with at most one line in memory.
//!
//! The plugin `prometheus` counts what it is configured for: since Kong 3.0 `kong_http_requests_total` (with
//! `status_code_metrics`), before it `kong_http_status`. No Kong has both. Both name the code in a label.
#![deny(clippy::disallowed_methods)]

use kctl_shared::timeline::Counts;

const COUNTERS: [&[u8]; 2] = [b"kong_http_requests_total{", b"kong_http_status{"];
/// Every version also has this metric, even before the first request.
const ALWAYS: &[u8] = b"kong_nginx_metric_errors_total";
/// Longest line that is read, in bytes: many times the length of the names of service, route and consumer. Longer lines
/// are ignored, before a reload as well as after it.
const MAX_LINE: usize = 16 << 10;

/// Parses a body that arrives in pieces of any size.
#[derive(Debug, Default)]
pub struct Scrape {
    line: Vec<u8>,
    /// Whether to skip the rest of the present line, because it is irrelevant or too long.
    skipped: bool,
    counted: Option<Counts>,
    /// Whether the plugin `prometheus` answers. Then a counter that is missing is zero.
    answers: bool,
}

impl Scrape {
    pub fn feed(&mut self, mut bytes: &[u8]) {
        while let Some(at) = bytes.iter().position(|b| *b == b'\n') {
            self.more(&bytes[..at]);
            self.end_line();
            bytes = &bytes[at + 1..];
        }
        self.more(bytes);
    }

    /// The sums; `None` if this Kong has no such counters. A counter without any requests yet is zero.
    pub fn end(mut self) -> Option<Counts> {
        self.end_line();
        self.counted.or(self.answers.then(Counts::default))
    }

    fn more(&mut self, bytes: &[u8]) {
        if self.skipped {
            return;
        }
        self.line
            .extend_from_slice(&bytes[..bytes.len().min(MAX_LINE + 1 - self.line.len())]);
        let begins = |counter: &[u8]| {
            let known = self.line.len().min(counter.len());
            self.line[..known] == counter[..known]
        };
        self.skipped = self.line.len() > MAX_LINE
            || ![COUNTERS[0], COUNTERS[1], ALWAYS].into_iter().any(begins);
    }

    fn end_line(&mut self) {
        self.answers |= !self.skipped && self.line.starts_with(ALWAYS);
        if let Some((code, count)) = Some(&self.line)
            .filter(|_| !self.skipped)
            .and_then(|l| counter(l))
        {
            self.counted
                .get_or_insert_default()
                .add_answers(code.unwrap_or_default(), count);
        }
        self.line.clear();
        self.skipped = false;
    }
}

/// The first digit of the status code, and the counter's value.
fn counter(line: &[u8]) -> Option<(Option<u8>, u64)> {
    let start = COUNTERS
        .into_iter()
        .find_map(|name| line.strip_prefix(name))?;
    let mut rest = start;
    let mut code = None;
    loop {
        rest = match rest {
            [b'}', after @ ..] => return Some((code, number(after)?)),
            [b',', after @ ..] => after,
            other => other,
        };
        if rest.first() == Some(&b'}') {
            continue;
        }
        let at = rest.iter().position(|b| *b == b'=')?;
        let (name, [b'=', b'"', after @ ..]) = rest.split_at(at) else {
            return None;
        };
        if name == b"code" {
            code = after.first().copied();
        }
        rest = after_quote(after)?;
    }
}

/// The text after a label's value. A backslash escapes the next character.
fn after_quote(mut value: &[u8]) -> Option<&[u8]> {
    loop {
        value = match value {
            [b'"', after @ ..] => return Some(after),
            [b'\\', _, after @ ..] | [_, after @ ..] => after,
            [] => return None,
        };
    }
}

/// Parses a number as Lua writes it, `12` or `1e+15`. A timestamp may follow, but Kong writes none.
fn number(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?;
    let value: f64 = text.split_ascii_whitespace().next()?.parse().ok()?;
    // Lua cannot count one by one beyond 2^53, so larger values are not counters.
    (value.is_finite() && (0.0..=9e15).contains(&value)).then_some(value as u64)
}

#[cfg(test)]
mod tests;
