//! Tells the user about a change's *watch*: its wait for Kong's workers, and then for requests.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kctl_shared::codes::Code;
use kctl_shared::level::Level;
use kctl_shared::proto::v1::WaitingOn;
use tokio::time::Instant;

use crate::cli::WatchLimitArgs;
use crate::client::Client;

/// Each node and each plugin of a step may begin the same wait at a time of its own.
const MAX_LINES_PER_WAIT: usize = 4;
/// A healthy watch is shorter, and needs no advice.
const LONG_WATCH: Duration = Duration::from_secs(8);
const LIMIT_HINT: &str =
    "note: next time, --max-watch DURATION can limit this wait; the other checks stay on";

/// Whether this command may still print [`LIMIT_HINT`].
static IS_HINT_ALLOWED: AtomicBool = AtomicBool::new(false);

pub(super) fn is_part_of_watch(wait: &WaitingOn) -> bool {
    wait.reason == Code::PROPAGATION || wait.reason == Code::WATCHING_TRAFFIC
}

/// The printed lines of one wait. Its message changes as requests come, which is only progress. If
/// the leader extends the wait, it also gives it a later start.
#[derive(Debug, Default)]
pub(super) struct WatchLines {
    /// Seconds and nanoseconds.
    latest_start: Option<(i64, i32)>,
    printed: BTreeSet<String>,
}

impl WatchLines {
    /// If it returns true, the message counts as printed.
    pub fn should_print(&mut self, wait: &WaitingOn) -> bool {
        let start = wait.since.as_ref().map(|time| (time.seconds, time.nanos));
        let is_new_wait = self.printed.is_empty() || start > self.latest_start;
        if !is_new_wait || self.printed.len() == MAX_LINES_PER_WAIT {
            return false;
        }
        self.latest_start = start;
        self.printed.insert(wait.message.clone())
    }
}

/// Names `--max-watch` once in a command, when a wait for requests has become long.
#[derive(Debug, Default)]
pub struct LimitHint {
    waiting_since: Option<Instant>,
}

impl LimitHint {
    /// For the commands that have the option. Others, such as `operation resume`, print no hint.
    pub fn allow_unless_limited(args: WatchLimitArgs) {
        IS_HINT_ALLOWED.store(args.max_watch_ms.is_none(), Ordering::Relaxed);
    }

    pub async fn take_if_due(
        &mut self,
        client: &Client,
        waits: &[WaitingOn],
    ) -> Option<&'static str> {
        if !waits
            .iter()
            .any(|wait| wait.reason == Code::WATCHING_TRAFFIC)
        {
            self.waiting_since = None;
            return None;
        }
        let start = self.waiting_since.get_or_insert_with(Instant::now);
        if start.elapsed() < LONG_WATCH || !IS_HINT_ALLOWED.swap(false, Ordering::Relaxed) {
            return None;
        }
        let support = Box::pin(client.require_level(Level::SIX, "--max-watch")).await;
        support.is_ok().then_some(LIMIT_HINT)
    }
}
