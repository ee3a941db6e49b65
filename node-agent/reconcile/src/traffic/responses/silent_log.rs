//! Notices a silent access log: one that lacks most requests, although nginx's configuration
//! promises them.
//!
//! nginx's request counter alone does not show that. It also counts requests to the Admin API and
//! the Status API, and requests that have not ended. So all of this must hold in two windows of
//! time in a row, each long enough to have some requests:
//!
//! - The counter rose by more than twice the lines.
//! - There is a [`SilenceCause`]: a reason to think that nginx does not write to the log.
//! - Clients are connected to the proxy's own ports.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use kctl_protocol::time::Timestamp;

use super::may_be_health_checks;

/// The shortest time over which the counter and an unbuffered log are compared.
const MIN_WINDOW_MS: u64 = 1_000;
/// Fewer requests may be the noise of the counter.
const MIN_REQUESTS: u64 = 6;

/// Why a log may lack requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilenceCause {
    /// There are unreadable lines for most of the counted requests.
    OtherFormat,
    /// A part of nginx's configuration logs elsewhere, or not at all.
    Bypassed,
    NeverWritten,
}

/// The connections to the proxy.
#[derive(Debug, Default)]
pub struct ProxyClients {
    pub is_any_open: bool,
    /// The clients' ends of the connections that were closed in the last minute.
    pub closed: BTreeSet<SocketAddr>,
}

impl ProxyClients {
    fn has_any(&self) -> bool {
        self.is_any_open || !self.closed.is_empty()
    }

    /// Whether a client is connected, or has left after the `earlier` list was made.
    fn has_any_since(&self, earlier: &Self) -> bool {
        self.is_any_open || !self.closed.is_subset(&earlier.closed)
    }
}

/// What one sample shows of the access log and of nginx's counter.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogFigures {
    /// The rise of nginx's counter.
    pub counted: u64,
    /// The requests that the log shows.
    pub logged: u64,
    /// The lines that do not have the log's format.
    pub unreadable: u64,
    /// The requests in flight at the end; `None` without a reading.
    pub in_flight: Option<u64>,
    /// How long a line can wait in the log's buffer.
    pub delay_ms: u64,
    /// Some servers or locations of the proxy do not write to the log.
    pub is_bypassed: bool,
}

#[derive(Debug, Default)]
struct Window {
    counted: u64,
    logged: u64,
    unreadable: u64,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Trusted,
    /// One window lacked lines. These were the clients at its end.
    Suspected(ProxyClients),
    Silent(SilenceCause),
}

#[derive(Debug, Default)]
pub struct SilentLogCheck {
    /// The log has had a line at some time. The caller sets this.
    pub has_had_lines: bool,
    state: State,
    /// The sums of the [`LogFigures`] since the last verdict.
    window: Window,
    window_began_at: Timestamp,
    /// The requests in flight when the window began.
    in_flight_before: u64,
}

impl SilentLogCheck {
    /// Why the log is silent; `None` if it is not.
    pub fn cause(&self) -> Option<SilenceCause> {
        match self.state {
            State::Silent(cause) => Some(cause),
            State::Trusted | State::Suspected(_) => None,
        }
    }

    pub fn is_trusted(&self) -> bool {
        matches!(self.state, State::Trusted)
    }

    /// Adds a sample to the window, and judges the log if that completes the window. The costly
    /// `list_clients` is called only if lines are missing.
    pub fn record(
        &mut self,
        figures: LogFigures,
        list_clients: impl FnOnce() -> ProxyClients,
        now: Timestamp,
    ) {
        self.window.counted += figures.counted;
        self.window.logged += figures.logged;
        self.window.unreadable += figures.unreadable;

        // A window ends with a reading of the counter, so that both figures cover the same time.
        let Some(in_flight) = figures.in_flight else {
            return;
        };
        let window_ms = now.0.abs_diff(self.window_began_at.0);
        if window_ms < min_window_ms(figures.delay_ms) {
            return;
        }
        // nginx counts a request when it begins, but logs it when it ends.
        let ended = (self.window.counted + self.in_flight_before).saturating_sub(in_flight);
        if ended.max(self.window.logged) < MIN_REQUESTS {
            return;
        }

        self.state = self.judge(ended, window_ms, figures.is_bypassed, list_clients);
        self.window = Window::default();
        self.window_began_at = now;
        self.in_flight_before = in_flight;
    }

    /// The state after a window in which `ended` requests should have been logged.
    fn judge(
        &self,
        ended: u64,
        window_ms: u64,
        is_bypassed: bool,
        list_clients: impl FnOnce() -> ProxyClients,
    ) -> State {
        // A silent log needs more lines than a trusted one, so that the state does not flap.
        let needed_lines = if self.cause().is_some() {
            ended * 2 / 3
        } else {
            ended / 2
        };
        if self.window.logged >= needed_lines {
            return State::Trusted;
        }
        let Some(cause) = self.find_cause(is_bypassed) else {
            return State::Trusted;
        };
        // A log that is already silent keeps its first cause, and needs no new check of clients.
        if let Some(first_cause) = self.cause() {
            return State::Silent(first_cause);
        }
        // A standby node rightly logs nothing: it gets only health checks on its Status API, and
        // bare connections on its proxy.
        if cause == SilenceCause::NeverWritten && may_be_health_checks(ended, window_ms) {
            return State::Trusted;
        }

        let clients = list_clients();
        match &self.state {
            State::Suspected(earlier) if clients.has_any_since(earlier) => State::Silent(cause),
            State::Trusted if clients.has_any() => State::Suspected(clients),
            _ => State::Trusted,
        }
    }

    fn find_cause(&self, is_bypassed: bool) -> Option<SilenceCause> {
        if 2 * self.window.unreadable > self.window.counted {
            Some(SilenceCause::OtherFormat)
        } else if is_bypassed {
            Some(SilenceCause::Bypassed)
        } else if !self.has_had_lines {
            Some(SilenceCause::NeverWritten)
        } else {
            None
        }
    }
}

/// A window lasts at least three times as long as the log's buffer delays a line. The buffer then
/// holds back at most a third of the window's lines.
fn min_window_ms(delay_ms: u64) -> u64 {
    delay_ms.saturating_mul(3).max(MIN_WINDOW_MS)
}
