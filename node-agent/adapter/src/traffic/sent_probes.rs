//! Recognises probes in the access log, so that they count for no route. A probe is a test request
//! that the user has written, and that the agent sends through the proxy.
//!
//! A probe has no mark, because Kong and the upstream must get it as its author wrote it. So the
//! agent takes the first log line with the probe's path and query (`target`) for the probe. Once
//! the probe has an answer, the line's status must match too.
#![deny(clippy::disallowed_methods)]

use kctl_log_format::Response;
use kctl_protocol::time::{Period, Timestamp};

/// How long a probe waits for its line: its timeout, plus the usual delay of a buffered log.
const KEPT_MS: u64 = 20_000;

#[derive(Debug, Default)]
pub(super) struct SentProbes {
    unlogged: Vec<SentProbe>,
}

#[derive(Debug)]
struct SentProbe {
    target: String,
    status: Option<u16>,
    sent_at: Timestamp,
}

impl SentProbe {
    /// `logged_at` is the time in the line, a range because logs round it. A value that the log's
    /// format lacks matches every probe.
    fn fits(&self, response: &Response<'_>, logged_at: Option<Period>) -> bool {
        response.target.is_none_or(|target| self.has_target(target))
            && self.status.is_none_or(|status| status == response.status)
            && logged_at.is_none_or(|period| period.latest >= self.sent_at)
    }

    /// The log's format may lack the query.
    fn has_target(&self, logged: &[u8]) -> bool {
        let rest = self.target.as_bytes().strip_prefix(logged);
        matches!(rest, Some([] | [b'?', ..]))
    }
}

impl SentProbes {
    /// Call it before sending: the line may be read before the answer is.
    pub fn add(&mut self, target: &str, now: Timestamp) {
        self.unlogged.push(SentProbe {
            target: target.to_owned(),
            status: None,
            sent_at: now,
        });
    }

    pub fn set_status(&mut self, target: &str, status: u16) {
        let mut unanswered = self
            .unlogged
            .iter_mut()
            .filter(|probe| probe.status.is_none());
        if let Some(probe) = unanswered.rfind(|probe| probe.target == target) {
            probe.status = Some(status);
        }
    }

    pub fn expire(&mut self, now: Timestamp) {
        self.unlogged
            .retain(|probe| now.0.abs_diff(probe.sent_at.0) < KEPT_MS);
    }

    /// Whether the logged response belongs to a probe. If so, forgets that probe.
    pub fn claim(&mut self, response: &Response<'_>, logged_at: Option<Period>) -> bool {
        let index = self
            .unlogged
            .iter()
            .position(|probe| probe.fits(response, logged_at));
        index.map(|index| self.unlogged.remove(index)).is_some()
    }
}
