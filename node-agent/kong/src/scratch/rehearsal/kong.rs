//! The running Kong of a rehearsal. For each request, it joins what the client, the stub, the
//! observer and the logs have seen.

mod start;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

use kctl_host::seal::Seal;
use kctl_rehearsal::plan::Request;
use kctl_rehearsal::run::{Answer, Call, Exchange, Need, Run, UpstreamRequest};
use rustix::process::Signal;

use super::go_server::GoServer;
use super::observer::{Instructions, Observer, REQUEST_LIMIT, Trace};
use super::stub::Stub;
use crate::process::{ProcessTree, signal};
use crate::scratch::Scratch;

/// How much of a log is kept for one request.
pub const MAX_LOG_BYTES: usize = 64 << 10;
/// A worker that does not even answer the observer within this time is in an endless loop.
const TRACE_LIMIT_AFTER_HANG: Duration = Duration::from_millis(500);
/// Kong logs the loss of a plugin server a moment before that process is gone.
const SERVER_EXIT_DELAY: Duration = Duration::from_millis(20);
const WORKER_START_LIMIT: Duration = Duration::from_secs(10);
const RELOAD_MARK: &str = "reloaded";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Dropping it kills all its processes.
pub struct RehearsalKong {
    observer: Observer,
    stub: Stub,
    servers: Vec<GoServer>,
    /// The servers that asked for the network before the first request.
    server_needs: Vec<Call>,
    error_log: File,
    /// The pid of its only worker; `None` if that has never answered.
    worker: Option<i32>,
    /// No request has hung or crashed.
    pub is_fit: bool,
    unserved_plugins: BTreeSet<String>,
    scratch: Scratch,
    seal: Option<Arc<Seal>>,
}

impl RehearsalKong {
    pub async fn stop(self) {
        self.scratch.stop().await;
    }

    /// Gives Kong a new Lua state, a new worker and empty caches, in half the time of a start.
    /// Returns `None` if that fails or is not enough.
    pub async fn renew(mut self) -> Option<Self> {
        if !self.is_fit || !self.servers.is_empty() {
            return None;
        }
        self.scratch.write(RELOAD_MARK, b"").ok()?;
        let prefix = self.scratch.prefix();
        signal(ProcessTree::of(&prefix)?.master.pid, Signal::HUP);

        let old_worker = self.worker?;
        let handover = async {
            while ProcessTree::of(&prefix)?
                .serving()
                .any(|worker| worker.pid == old_worker)
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            self.observer
                .control(&Instructions::default(), WORKER_START_LIMIT)
                .await
                .ok()
        };
        let trace = tokio::time::timeout(WORKER_START_LIMIT, handover)
            .await
            .ok()??;
        self.worker = Some(trace.worker);
        (trace.worker != old_worker).then_some(self)
    }

    /// Updates what `run` knows about the time outside of requests.
    pub async fn record_background(&self, run: &mut Run) {
        run.unserved_plugins.clone_from(&self.unserved_plugins);
        let instructions = Instructions::for_background();
        if let Ok(trace) = self.observer.control(&instructions, REQUEST_LIMIT).await {
            run.plugins = trace.plugins;
            run.background = [trace.calls, self.server_needs.clone()].concat();
        }
    }

    /// Sends `request`, for which Kong does not call the plugins in `skip`.
    pub async fn send(&mut self, request: &Request, skip: &BTreeSet<String>) -> Exchange {
        let refusals_before = self.count_refusals();
        let (mut answer, trace) = self.send_and_trace(request, skip).await;

        let mut log = self.take_log();
        if !self.servers.is_empty() && log.contains("[error]") {
            tokio::time::sleep(SERVER_EXIT_DELAY).await;
            log += &self.take_log();
        }
        if self.servers.iter_mut().any(GoServer::has_exited) {
            answer = Answer::Crashed;
        }
        self.is_fit = !matches!(answer, Answer::TimedOut | Answer::Crashed);

        // Add the needs that the observer could not see.
        let plugin = request.plugin.to_string();
        let was_refused_unseen = trace.is_none() && self.count_refusals() > refusals_before;
        let mut trace = trace.unwrap_or_default();
        if was_refused_unseen {
            trace.calls.push(Call {
                plugin,
                need: Some(Need::Network),
                ..Call::default()
            });
        } else if self.seal.is_some() {
            trace.calls.extend(find_denied_files(&log, &plugin));
            if let Answer::Response { message, .. } = &answer {
                let body = String::from_utf8_lossy(&message.body);
                trace.calls.extend(find_denied_files(&body, &plugin));
            }
        }

        Exchange {
            answer,
            upstream: self.stub.take_request().map(|request| UpstreamRequest {
                address: trace.address.unwrap_or_default(),
                ..request
            }),
            route_id: trace.route_id,
            calls: trace.calls,
            log,
            bypass: None,
        }
    }

    /// There is no trace if the worker hangs or has crashed.
    async fn send_and_trace(
        &self,
        request: &Request,
        skip: &BTreeSet<String>,
    ) -> (Answer, Option<Trace>) {
        let instructions = Instructions::for_request(request, skip);
        let answer = match self.observer.control(&instructions, REQUEST_LIMIT).await {
            Ok(_) => self.observer.send(request).await,
            Err(answer) => answer,
        };

        let limit = match answer {
            Answer::TimedOut => TRACE_LIMIT_AFTER_HANG,
            _ => REQUEST_LIMIT,
        };
        match self.observer.control(&Instructions::default(), limit).await {
            Ok(trace) if self.worker.is_none_or(|pid| pid == trace.worker) => (answer, Some(trace)),
            Err(Answer::TimedOut) => (Answer::TimedOut, None),
            _ => (Answer::Crashed, None),
        }
    }

    fn count_refusals(&self) -> u64 {
        self.seal.as_deref().map_or(0, Seal::count_refusals)
    }

    /// What Kong has logged and its plugin servers have printed since the last call.
    pub fn take_log(&mut self) -> String {
        let mut bytes = Vec::new();
        let mut bounded = (&self.error_log).take(MAX_LOG_BYTES as u64);
        if bounded.read_to_end(&mut bytes).ok() == Some(MAX_LOG_BYTES) {
            // If this fails, the rest counts for the next request.
            let _skipped = self.error_log.seek(SeekFrom::End(0));
        }
        let mut log = String::from_utf8_lossy(&bytes).into_owned();
        log.extend(self.servers.iter().map(GoServer::take_output));
        log
    }
}

/// Landlock does not tell what it refuses, so this looks for the system's message in a log or body.
fn find_denied_files(log: &str, plugin: &str) -> Vec<Call> {
    let log = log.to_lowercase();
    let denials = log.lines().filter(|line| {
        // Paths tell these from IP sockets, which the seal counts.
        let (action, _) = line.split_once(": permission denied").unwrap_or_default();
        let is_path = |word: &str| word.starts_with('/') && !word.contains(".lua:");
        action.split(' ').any(is_path) || action.contains("unix:/")
    });
    let to_call = |line: &str| Call {
        plugin: plugin.to_owned(),
        need: Some(Need::Files),
        // A request depends on its peers. Like a timer, a write may be of no consequence.
        is_timer: !line.contains("unix") || line.contains("context: ngx.timer"),
        ..Call::default()
    };
    denials.map(to_call).collect()
}
