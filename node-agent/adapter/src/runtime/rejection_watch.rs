//! Tracks whether a data plane has rejected the latest configuration from its control plane.
//!
//! Kong logs each rejection, but no success. So a rejection stands until one of these happens:
//!
//! - Kong writes its cache: it has accepted a later configuration.
//! - The process that logged it is replaced. Its successor gets the configuration again.
//! - A configuration arrives, and no rejection follows. The control plane has then returned to the
//!   running configuration, which Kong neither stores nor logs.

use std::path::Path;
use std::time::{Duration, Instant};

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::entities::config_cache;
use kctl_kong::logs::rejections::{RejectedReload, RejectionLog};
use kctl_kong::logs::{kong_messages, log_file};
use kctl_kong::process::connections::{self, TcpConnection};
use kctl_kong::process::{self, ProcessTree};
use kctl_protocol::codes::Code;
use kctl_protocol::spec::Failure;

use crate::traffic::log_files::name_error_logs;

/// Less than an empty configuration, and more than several answers to Kong's pings.
const MIN_CONFIG_BYTES: u64 = 250;
/// How long Kong gets to reject a configuration that has arrived.
const PARSE_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct RejectionWatch {
    log: Option<RejectionLog>,
    /// The rejection that still stands, and what has arrived since.
    standing: Option<(RejectedReload, Deliveries)>,
}

impl RejectionWatch {
    /// Returns the problem of a running data plane, while a rejection stands.
    pub fn check(
        &mut self,
        prefix: &Path,
        prepared: &KongEnv,
        tree: &ProcessTree,
    ) -> Option<Failure> {
        let [log_name, _of_stream_proxy] = name_error_logs(prepared);
        let path = log_file::locate_for(tree.master.pid, prefix, log_name);
        if let Some(rejection) = self.read_log(&path, tree) {
            self.standing = Some((rejection, Deliveries::default()));
        }

        let (rejection, deliveries) = self.standing.as_mut()?;
        let now = Instant::now();
        deliveries.record(find_connection(rejection.pid, prepared), now);
        let has_stored_another = config_cache::read_write_time(prefix, prepared)
            .is_some_and(|written_at| rejection.is_older_than(written_at));
        // In a restarted container, the new processes have the pids of the former ones.
        let is_of_former_kong = process::ticks_of(rejection.logged_by) < tree.master.started;
        let is_replaced = is_of_former_kong || !is_current(rejection.pid, tree);
        if has_stored_another || is_replaced || deliveries.has_accepted_config(now) {
            self.standing = None;
            return None;
        }
        Some(describe(rejection))
    }

    fn read_log(&mut self, path: &Path, tree: &ProcessTree) -> Option<RejectedReload> {
        let poll = |log: &mut RejectionLog| log.poll(|pid| is_current(pid, tree));
        if let Some(log) = &mut self.log
            && log.path() == path
        {
            return poll(log);
        }
        // The rejection may be older than the agent, and than logrotate's last run.
        let rotated = format!("{}.1", path.display());
        poll(self.log.insert(RejectionLog::open(path)))
            .or_else(|| poll(&mut RejectionLog::open(Path::new(&rotated))))
    }
}

/// Whether `pid` is a child of the master, and no old worker. It need not be a worker at all:
/// Kong's privileged agent may be the process that receives the configurations.
fn is_current(pid: i32, tree: &ProcessTree) -> bool {
    process::is_child(pid, tree.master.pid) && tree.draining().all(|worker| worker.pid != pid)
}

fn find_connection(pid: i32, prepared: &KongEnv) -> Option<TcpConnection> {
    let (_host, port) = prepared.get("cluster_control_plane")?.rsplit_once(':')?;
    connections::find_only(pid, port.parse().ok()?)
}

fn describe(rejection: &RejectedReload) -> Failure {
    let message = format!(
        "this data plane rejects its control plane's configuration, so changes of routes and \
         credentials do not reach it. {}",
        kong_messages::quote(&rejection.reason)
    );
    Failure::new(Code::DATA_PLANE_REJECTS_CONFIG, message).with_plugins(&rejection.missing_plugins)
}

/// Detects the arrival of a configuration since a rejection, by the count of received bytes on the
/// TCP connection to the control plane.
#[derive(Debug, Default)]
struct Deliveries {
    last_reading: Option<TcpConnection>,
    config_arrived_at: Option<Instant>,
}

impl Deliveries {
    fn record(&mut self, reading: Option<TcpConnection>, now: Instant) {
        // The connection is gone, so its bytes may have been only a handshake.
        let Some(reading) = reading else {
            self.config_arrived_at = None;
            return;
        };
        let last = *self.last_reading.get_or_insert(reading);
        // A connection to another address may not be the one to the control plane.
        if reading.peer_address != last.peer_address {
            return;
        }
        // Another inode means a new connection, whose handshake would look like a configuration.
        let new_bytes = reading.received_bytes.saturating_sub(last.received_bytes);
        if reading.inode == last.inode && new_bytes >= MIN_CONFIG_BYTES {
            self.config_arrived_at = Some(now);
        }
        self.last_reading = Some(reading);
    }

    fn has_accepted_config(&self, now: Instant) -> bool {
        self.config_arrived_at
            .is_some_and(|at| now >= at + PARSE_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes one reading of the received bytes in each [`PARSE_TIME`].
    fn ends_rejection(readings: impl IntoIterator<Item = Option<u64>>) -> bool {
        let mut deliveries = Deliveries::default();
        let mut now = Instant::now();
        for bytes in readings {
            now += PARSE_TIME;
            let connection = bytes.map(|received_bytes| TcpConnection {
                inode: 1,
                peer_address: [0; 16],
                received_bytes,
            });
            deliveries.record(connection, now);
        }
        deliveries.has_accepted_config(now)
    }

    #[test]
    fn only_a_configuration_that_kong_had_time_to_reject_ends_a_rejection() {
        assert!(ends_rejection([Some(3_000), Some(3_600), Some(3_600)]));
        assert!(!ends_rejection([Some(3_000), Some(3_600)]));
        assert!(!ends_rejection([Some(3_000), Some(3_600), None]));
        assert!(!ends_rejection(
            (0..100).map(|pings| Some(3_000 + 24 * pings))
        ));
    }

    #[test]
    fn a_new_connection_ends_no_rejection() {
        let mut deliveries = Deliveries::default();
        let now = Instant::now();
        for (inode, received_bytes) in [(1, 3_000), (2, 4_000)] {
            deliveries.record(
                Some(TcpConnection {
                    inode,
                    peer_address: [0; 16],
                    received_bytes,
                }),
                now,
            );
        }
        assert!(!deliveries.has_accepted_config(now + PARSE_TIME));
    }
}
