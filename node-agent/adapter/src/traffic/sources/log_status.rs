//! Knows how much of the traffic the access log shows, and how late.

use kctl_kong::logs::access_log::{Buffering, ChosenLog, NoLog};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::traffic::responses::silent_log::{
    LogFigures, ProxyClients, SilenceCause, SilentLogCheck,
};

use super::Inputs;
use crate::traffic::responses::Written;

/// The most important thing that the access log does not show, and that Kong's metrics must supply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Missing {
    Nothing,
    Hosts,
    Paths,
    Statuses,
}

#[derive(Debug)]
pub struct LogStatus {
    pub(super) chosen: Result<ChosenLog, NoLog>,
    /// How the log is buffered, or how old workers buffer it if that delays lines longer.
    pub(super) buffering: Buffering,
    /// Finds out whether the log lacks most of the requests that nginx counts.
    pub(super) silence: SilentLogCheck,
    is_disk_full: bool,
}

impl Default for LogStatus {
    fn default() -> Self {
        Self {
            chosen: Err(NoLog::NoProxy),
            buffering: Buffering::None,
            silence: SilentLogCheck::default(),
            is_disk_full: false,
        }
    }
}

impl LogStatus {
    /// Sets the access log after the workers have changed. If it is the same file in the same
    /// format, `silence` keeps what it has found out.
    pub fn set(&mut self, log: Result<ChosenLog, NoLog>) {
        let buffering = log.as_ref().map(|log| log.buffering).unwrap_or_default();
        match (&self.chosen, &log) {
            (Ok(former), Ok(log)) if former.name == log.name => {
                // Old workers still write to this log with their former buffering.
                self.buffering = self.buffering.max(buffering);
                if former.format_name != log.format_name {
                    self.silence = SilentLogCheck::default();
                }
            }
            _ => {
                self.buffering = buffering;
                self.silence = SilentLogCheck::default();
            }
        }
        self.chosen = log;
    }

    /// Call it once the old workers have written their last lines.
    pub(super) fn forget_old_buffering(&mut self) {
        if let Ok(log) = &self.chosen {
            self.buffering = log.buffering;
        }
    }

    pub(super) fn is_buffered(&self) -> bool {
        self.buffering != Buffering::None
    }

    /// When the new lines were written. Those of a buffered log may predate the previous sample.
    pub fn date_new_lines(&self, now: Timestamp) -> Written {
        if self.is_buffered() {
            Written::Before(now)
        } else {
            Written::SinceLastSample
        }
    }

    /// Compares the lines of one sample, a periodic reading of Kong's traffic, with nginx's counter
    /// of requests. That reveals a silent log, which lacks most requests.
    pub(super) fn record(
        &mut self,
        inputs: &Inputs,
        in_flight: Option<u64>,
        list_clients: impl FnOnce(&[u16]) -> ProxyClients,
        now: Timestamp,
    ) {
        self.is_disk_full = inputs.is_disk_full;
        let Ok(log) = &self.chosen else {
            return;
        };
        let figures = LogFigures {
            counted: inputs.counted.unwrap_or_default(),
            logged: inputs.lines.responses,
            unreadable: inputs.lines.unreadable,
            in_flight,
            delay_ms: log.buffering.max_delay_ms(),
            is_bypassed: log.is_bypassed,
        };
        self.silence.has_had_lines |= figures.logged > 0;
        // Look for silence only if the log's settings do not explain missing lines already.
        if log.describe_status_gap().is_none() {
            let list_clients = || list_clients(&log.proxy_ports);
            self.silence.record(figures, list_clients, now);
        }
    }

    /// Why the access log lacks the statuses of some requests; `None` if it has them all.
    pub(super) fn describe_status_gap(&self) -> Option<String> {
        match &self.chosen {
            Ok(log) if self.is_disk_full => {
                Some(format!("the disk of the access log {} is full", log.name))
            }
            Ok(log) => log
                .describe_status_gap()
                .or_else(|| Some(describe_silence(self.silence.cause()?, log))),
            Err(problem) => Some(problem.to_string()),
        }
    }

    pub(super) fn find_missing(&self, do_routes_match_hosts: bool) -> Missing {
        let Ok(log) = &self.chosen else {
            return Missing::Statuses;
        };
        if self.describe_status_gap().is_some() {
            Missing::Statuses
        } else if !log.fields.path {
            Missing::Paths
        } else if !log.fields.host && do_routes_match_hosts {
            Missing::Hosts
        } else {
            Missing::Nothing
        }
    }

    /// Whether the log gives the statuses of at least some requests.
    pub(super) fn gives_statuses(&self) -> bool {
        let Ok(log) = &self.chosen else {
            return false;
        };
        if log.format_problem.is_some() {
            // The format has no status, or is unknown and read as nginx's `combined`. Rely on that
            // guess only after some lines could be read.
            return log.format.has_status && self.silence.has_had_lines;
        }
        self.silence.cause().is_none()
    }
}

fn describe_silence(cause: SilenceCause, log: &ChosenLog) -> String {
    let name = &log.name;
    match cause {
        SilenceCause::OtherFormat => format!(
            "kctl cannot read the lines of log_format {}",
            log.format_name
        ),
        // Some servers or locations of the proxy do not write to this log.
        SilenceCause::Bypassed => format!("the access log {name} lacks most requests"),
        SilenceCause::NeverWritten => {
            format!("the access log {name} stays empty while Kong counts requests")
        }
    }
}
