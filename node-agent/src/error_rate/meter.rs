//! Reads Kong's counters at the right times, with one request at a time, in parallel to the agent's loop.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kctl_shared::response_counts::{ReloadCounts, ResponseCounts};
use kctl_shared::spec::{Grant, NodeSpec};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::history::{BEFORE_MS, History, matters};
use crate::gateway::Gateway;

/// Interval right after an operation reached the node or reloaded Kong.
const OFTEN: Duration = Duration::from_secs(1);
/// How long [`OFTEN`] applies; also the length of the time "before" a reload.
const NEWS: Duration = Duration::from_millis(BEFORE_MS);
/// Interval during the rest of an operation, which may bake for hours.
const STEADY: Duration = Duration::from_secs(5);
/// Interval without an operation, so that the time before the next one is known. Prometheus usually scrapes as often.
const SELDOM: Duration = Duration::from_secs(15);
/// Kong spends at most this fraction (one tenth) of its time on these requests, so a slow Kong is asked less often.
const SHARE: u32 = 10;

/// Start, duration and result of a request.
type ScrapeResult = (Instant, Duration, Option<ResponseCounts>);

#[derive(Debug)]
pub struct Meter {
    began: Instant,
    history: History,
    /// The request in progress; dropped with the agent.
    asking: JoinSet<ScrapeResult>,
    /// Start and duration of the last request, and whether Kong returned counters.
    asked: Option<(Instant, Duration, bool)>,
    told: Option<ReloadCounts>,
    /// When an operation reached the node, or reloaded Kong; `None` without an operation.
    news: Option<Instant>,
}

impl Default for Meter {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            history: History::default(),
            asking: JoinSet::new(),
            asked: None,
            told: None,
            news: None,
        }
    }
}

impl Meter {
    /// Called after each observation by the agent; never waits.
    pub fn turn(&mut self, gateway: &Arc<dyn Gateway>, spec: Option<&NodeSpec>) {
        let busy = spec.is_some_and(|spec| spec.plugins.values().any(|p| !p.operation.is_empty()));
        while let Some(asked) = self.asking.try_join_next() {
            // Ignore a task that panicked.
            let Ok((at, took, counted)) = asked else { continue };
            self.asked = Some((at, took, counted.is_some()));
            self.history.sample(self.ms(at), counted);
        }
        if busy && self.news.is_none() {
            // Read the counters at once, because the time before the operation ends here.
            (self.news, self.asked) = (Some(Instant::now()), None);
        } else if !busy {
            self.news = None;
            self.history.rest();
        }
        let served = self.history.served();
        if matters(self.told.as_ref(), served.as_ref()) {
            self.told = served;
        }
        if self.asking.is_empty() && self.is_due() {
            let gateway = Arc::clone(gateway);
            self.asking.spawn(async move {
                let at = Instant::now();
                let counted = gateway.answers().await;
                (at, at.elapsed(), counted)
            });
        }
    }

    fn is_due(&self) -> bool {
        let Some((at, took, counts)) = self.asked else { return true };
        // A Kong without counters will hardly get them during an operation, so do not ask it often.
        let pause = match self.news.filter(|_| counts) {
            Some(news) if news.elapsed() < NEWS => OFTEN,
            Some(_) => STEADY,
            None => SELDOM,
        };
        at.elapsed() >= pause.max(took * SHARE)
    }

    /// Kong is about to be reloaded.
    pub fn begin(&mut self, grants: BTreeSet<Grant>) {
        self.history.begin(self.ms(Instant::now()), grants);
        self.told = None;
    }

    /// The reload is over.
    pub fn done(&mut self) {
        let now = Instant::now();
        self.history.done(self.ms(now));
        self.news = Some(now);
    }

    /// The counts for the status report. They change rarely, to keep the number of reports low.
    pub fn told(&self) -> Option<&ReloadCounts> {
        self.told.as_ref()
    }

    fn ms(&self, at: Instant) -> u64 {
        u64::try_from(at.duration_since(self.began).as_millis()).unwrap_or(u64::MAX)
    }
}
