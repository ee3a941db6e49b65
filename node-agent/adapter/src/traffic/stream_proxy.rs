//! Counts the connections of Kong's stream proxy (TCP, TLS and UDP) by route and status.
//!
//! nginx logs a connection when it ends, with a status like that of HTTP. The log has its own
//! reader, even if it shares a file with the HTTP proxy: the format tells their lines apart.

use kctl_kong::logs::access_log::{Buffering, ChosenLog, NoLog};
use kctl_kong::logs::log_file::LogFile;
use kctl_protocol::routes::{ROUTE_WATCH_MS, RouteKey};
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::BlindSpots;

use super::listeners::StreamListeners;
use super::log_files::Sharing;
use super::responses::{AccessLog, Lines, Written};
use super::sent_probes::SentProbes;

/// A connection of this length may be logged too late for the check after a change, or may have
/// begun before the change.
const LONG_CONNECTION_MS: u64 = 3_000;
const LOGGED_AT_END: &str = "nginx logs a connection only when it ends";

#[derive(Debug)]
pub(super) struct StreamProxy {
    log: Result<AccessLog, NoLog>,
    listeners: StreamListeners,
    /// When the log last showed a long connection.
    pub long_connection_at: Option<Timestamp>,
}

/// The connections that were logged since the previous sample.
#[derive(Debug, Default)]
pub(super) struct Connections {
    pub lines: Lines,
    pub buffering: Buffering,
}

impl StreamProxy {
    /// `choice` is the access log to read, or why there is none; `open` opens it by its name. The
    /// reader expects other text in the file too, such as errors or HTTP requests.
    pub fn new(
        listeners: StreamListeners,
        choice: Result<ChosenLog, NoLog>,
        open: impl FnOnce(&str) -> LogFile,
    ) -> Self {
        Self {
            log: choice
                .map(|chosen| AccessLog::new(open(&chosen.name), chosen, Sharing::OtherText)),
            listeners,
            long_connection_at: None,
        }
    }

    pub fn into_file(self) -> Option<LogFile> {
        self.log.ok().map(|log| log.file)
    }

    /// Counts the new lines. `written` is `Before` only for lines from before the agent's start.
    /// `find_route` gets a connection's port.
    pub fn read(
        &mut self,
        written: Written,
        now: Timestamp,
        mut find_route: impl FnMut(Option<u16>) -> Option<RouteKey>,
    ) -> Connections {
        let Ok(log) = &mut self.log else {
            return Connections::default();
        };
        let buffering = log.chosen.buffering;
        let is_from_before_start = matches!(written, Written::Before(_));
        // nginx writes a buffered log late, so its new lines may be older than the last sample.
        // `Before` makes the reader use the time in each line.
        let written = if buffering == Buffering::None {
            written
        } else {
            Written::Before(now)
        };
        let mut longest_ms = 0_u64;
        // Probes are HTTP requests, so this log has none to leave out.
        let lines = log.read(written, &mut SentProbes::default(), &mut |connection, _| {
            longest_ms = longest_ms.max(connection.session_time_ms.unwrap_or_default());
            find_route(self.listeners.find_port(connection))
        });
        if longest_ms >= LONG_CONNECTION_MS && !is_from_before_start {
            self.long_connection_at = Some(now);
        }
        Connections { lines, buffering }
    }

    /// Sets the reasons why the log cannot show the statuses of connections, or the open ones.
    pub fn add_blind_spots(&self, spots: &mut BlindSpots, now: Timestamp) {
        let why_no_statuses = match &self.log {
            Ok(log) => log.chosen.describe_status_gap(),
            Err(problem) => Some(problem.to_string()),
        };
        // Keep reporting a long connection for the default time that a change waits for traffic.
        let has_long_connections = self
            .long_connection_at
            .is_some_and(|at| now.since(at) < ROUTE_WATCH_MS);
        spots.connection_statuses = match why_no_statuses {
            None if has_long_connections => Some(format!("some last long, and {LOGGED_AT_END}")),
            reason => reason,
        };
        spots.open_connections = Some(LOGGED_AT_END.to_owned());
    }
}
