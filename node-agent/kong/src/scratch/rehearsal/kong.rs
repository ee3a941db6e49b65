//! The running Kong of a rehearsal. For each request, this file joins what these have seen:
//!
//! - The client.
//! - The observer, a Lua module inside Kong, which traces the calls of plugins.
//! - The stubs, two servers that stand for every upstream and for the services of plugins.
//! - The seal, which denies Kong the network and the node's files. Each denial is recorded as a
//!   need of the plugin, because the result then says nothing about the real Kong.

mod start;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

use kctl_host::seal::Seal;
use kctl_rehearsal::outputs::{Outputs, PluginOutput};
use kctl_rehearsal::plan::{PlannedRequest, RehearsalPlan};
use kctl_rehearsal::run::{Call, ClientResponse, Exchange, MissingPart, Run, UpstreamRequest};
use kctl_rehearsal::stubs::{ServiceAnswer, StubAnswers};
use rustix::process::Signal;

use super::go_server::GoServer;
use super::observer::{Control, Instructions, Observer, REQUEST_LIMIT, Trace, WORKER_START_LIMIT};
use super::stub::Stub;
use crate::process::{ProcessTree, signal};
use crate::scratch::listeners::PROXY_SOCKET;
use crate::scratch::{Scratch, cpu};

/// How much of a log is kept for one request.
pub const MAX_LOG_BYTES: usize = 64 << 10;
/// A worker that does not even answer the observer within this time is in an endless loop.
const TRACE_LIMIT_AFTER_HANG: Duration = Duration::from_millis(500);
/// Kong logs the loss of a plugin server a moment before that process is gone.
const SERVER_EXIT_DELAY: Duration = Duration::from_millis(20);
/// A file that tells the observer that Kong is reloading, and not starting.
const RELOAD_MARK: &str = "reloaded";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How the start of a Kong's only worker has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Worker {
    Answered {
        pid: i32,
    },
    /// It hangs, or is very slow.
    Silent,
    Crashed,
}

/// Dropping it kills all its processes.
pub struct RehearsalKong {
    observer: Observer,
    /// What the observer will apply to the next request, if that is known.
    instructions: Option<Instructions>,
    upstream: Stub,
    service: Stub,
    /// How the stub `service` answers now.
    service_answer: ServiceAnswer,
    /// How often `service_answer` has changed. With each change, Kong drops the cached answer.
    service_generation: u32,
    servers: Vec<GoServer>,
    /// The servers that asked for the network before the first request.
    server_needs: Vec<Call>,
    error_log: File,
    worker: Worker,
    /// False if the last request has hung or crashed. Callers then send no other.
    pub is_responsive: bool,
    /// The node's plugins for which this Kong has neither files nor a server.
    unserved_plugins: BTreeSet<String>,
    scratch: Scratch,
    seal: Option<Arc<Seal>>,
}

impl RehearsalKong {
    pub async fn stop(self) {
        self.scratch.stop().await;
    }

    /// Reloads Kong, which gives it a new Lua state and empty caches in half the time of a start.
    /// Returns `None` if the caller has to start another Kong instead.
    pub async fn renew(mut self) -> Option<Self> {
        // A reload ends no worker that hangs, and leaves plugin servers their state.
        if !self.is_responsive || !self.servers.is_empty() {
            return None;
        }
        let Worker::Answered { pid: old_worker } = self.worker else {
            return None;
        };
        self.scratch.write(RELOAD_MARK, b"").ok()?;
        let master = ProcessTree::of(&self.scratch.prefix())?.master;
        // The open connection leads to the old worker.
        self.observer = Observer::connect(&self.scratch.prefix().join(PROXY_SOCKET)).ok()?;
        self.instructions = None;
        signal(master.pid, Signal::HUP);

        let handover = self.wait_for_successor(old_worker);
        let outcome = tokio::time::timeout(cpu::stretch(WORKER_START_LIMIT), handover).await;
        self.worker = Worker::Answered {
            pid: outcome.ok()??,
        };
        Some(self)
    }

    /// Returns the pid of the worker that answers in place of `old_worker`.
    async fn wait_for_successor(&self, old_worker: i32) -> Option<i32> {
        let prefix = self.scratch.prefix();
        while ProcessTree::of(&prefix)?
            .serving()
            .any(|worker| worker.pid == old_worker)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let trace = self.observer.ask_after_start().await.ok()?;
        (trace.worker != old_worker).then_some(trace.worker)
    }

    /// Records in `run` Kong's plugins, the tested sources, and what ran outside of requests.
    pub async fn record_background(&self, run: &mut Run) {
        run.unserved_plugins.clone_from(&self.unserved_plugins);
        if self.worker == Worker::Crashed {
            return;
        }
        let control = Control::Background {
            wants_sources: run.sources.is_empty(),
        };
        if let Ok(trace) = self.observer.control(control, REQUEST_LIMIT).await {
            run.plugins = trace.plugins;
            run.sources.extend(trace.sources);
            run.background_lines = trace.lines;
            run.background_outputs = Outputs::Recorded(trace.outputs);
            run.background = [trace.calls, self.server_needs.clone()].concat();
        }
    }

    /// Sends `request`, for which Kong does not call the plugins in `skip`.
    pub async fn send(
        &mut self,
        plan: &RehearsalPlan,
        request: &PlannedRequest,
        skip: &BTreeSet<String>,
    ) -> Exchange {
        self.prepare_stubs(&request.stubs);
        let refusals_before = self.count_refusals();
        let instructions = Instructions::new(plan, request, skip, self.service_generation);
        let (mut answer, trace) = self.send_and_trace(request, instructions).await;

        let log = self.take_log_of_request().await;
        if self.servers.iter_mut().any(GoServer::has_exited) {
            answer = ClientResponse::Crashed;
        }
        self.is_responsive = !matches!(answer, ClientResponse::TimedOut | ClientResponse::Crashed);

        let has_lost_trace = trace.is_none();
        let mut trace = trace.unwrap_or_default();
        if self.seal.is_some() {
            // A hang or crash loses the observer's record of connections, so the stub and the seal
            // stand in for it. The observer never sees a denied file.
            let plugin = request.plugin.as_str();
            let needs = if has_lost_trace && self.service.take_request().is_some() {
                vec![call_with_need(plugin, MissingPart::Service)]
            } else if has_lost_trace && self.count_refusals() > refusals_before {
                vec![call_with_need(plugin, MissingPart::Network)]
            } else {
                find_needs_for_files(&log, &answer, plugin)
            };
            trace.calls.extend(needs);
        }

        let upstream = self.upstream.take_request().map(|request| UpstreamRequest {
            address: trace.address.unwrap_or_default(),
            ..request
        });
        // Outputs are all that a plugin does besides changing the request and its answer.
        let mut outputs = trace.outputs;
        outputs.extend(PluginOutput::of_wait(trace.waited_seconds));
        outputs.extend(PluginOutput::of_reordering(
            &request.head.path,
            upstream.as_ref(),
        ));

        Exchange {
            answer,
            upstream,
            outputs: Outputs::Recorded(outputs),
            route_id: trace.route_id,
            calls: trace.calls,
            inputs: trace.inputs,
            lines: trace.lines,
            log,
            // The caller sets this if it retries without another plugin that has answered first.
            bypass: None,
        }
    }

    fn prepare_stubs(&mut self, answers: &StubAnswers) {
        self.upstream.set_reply(&answers.upstream);
        // Forget what the service received during earlier requests.
        let _earlier = self.service.take_request();
        if let Some(reply) = answers.service.reply() {
            self.service.set_reply(reply);
        }
        if self.service_answer != answers.service {
            self.service_answer.clone_from(&answers.service);
            self.service_generation += 1;
        }
    }

    /// Sends `instructions` to the observer, unless it has them already.
    async fn instruct(&self, instructions: &Instructions) -> Result<(), ClientResponse> {
        if self.instructions.as_ref() != Some(instructions) {
            let control = Control::Turn { instructions };
            self.observer.control(control, REQUEST_LIMIT).await?;
        }
        Ok(())
    }

    /// Instructs the observer, sends the request, and fetches its trace. A worker that hangs or has
    /// crashed gives no trace.
    async fn send_and_trace(
        &mut self,
        request: &PlannedRequest,
        instructions: Instructions,
    ) -> (ClientResponse, Option<Trace>) {
        if self.worker == Worker::Crashed {
            return (ClientResponse::Crashed, None);
        }
        let answer = match self.instruct(&instructions).await {
            Ok(()) => self.observer.send(request).await,
            Err(answer) => answer,
        };

        let limit = match answer {
            ClientResponse::TimedOut => TRACE_LIMIT_AFTER_HANG,
            _ => REQUEST_LIMIT,
        };
        // `Turn` returns the trace, and sets the instructions for the next request. That one
        // usually has the same, and then needs no control request of its own.
        let control = Control::Turn {
            instructions: &instructions,
        };
        let result = self.observer.control(control, limit).await;
        self.instructions = result.is_ok().then_some(instructions);
        match result {
            Ok(trace) if self.was_worker_replaced(&trace) => (ClientResponse::Crashed, None),
            Ok(trace) => (answer, Some(trace)),
            Err(ClientResponse::TimedOut) => (ClientResponse::TimedOut, None),
            Err(_) => (ClientResponse::Crashed, None),
        }
    }

    /// nginx replaces a worker that has crashed, so the trace then comes from another pid.
    fn was_worker_replaced(&self, trace: &Trace) -> bool {
        matches!(self.worker, Worker::Answered { pid } if pid != trace.worker)
    }

    /// After an error, this first gives a plugin server that is crashing the time to end.
    async fn take_log_of_request(&mut self) -> String {
        let mut log = self.take_log();
        if !self.servers.is_empty() && log.contains("[error]") {
            tokio::time::sleep(SERVER_EXIT_DELAY).await;
            log += &self.take_log();
        }
        log
    }

    /// How often the seal has denied the network so far.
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
        let mut log = String::from_utf8_lossy_owned(bytes);
        log.extend(self.servers.iter().map(GoServer::take_output));
        log
    }
}

/// A trace records each need as a call of the plugin.
fn call_with_need(plugin: &str, need: MissingPart) -> Call {
    Call {
        plugin: plugin.to_owned(),
        needs: BTreeSet::from([need]),
        ..Call::default()
    }
}

/// The kernel does not report which files it denies. The only evidence is its error message, quoted
/// in Kong's log or in the body of the answer.
fn find_needs_for_files(log: &str, answer: &ClientResponse, plugin: &str) -> Vec<Call> {
    let mut calls = find_denied_files(log, plugin);
    if let ClientResponse::Response { message, .. } = answer {
        let body = String::from_utf8_lossy(&message.body);
        calls.extend(find_denied_files(&body, plugin));
    }
    calls
}

fn find_denied_files(text: &str, plugin: &str) -> Vec<Call> {
    let text = text.to_lowercase();
    let denials = text.lines().filter(|line| reports_denied_path(line));
    denials
        .map(|line| Call {
            // `is_timer` marks work in the background. When the releases are compared, a need of
            // such work can excuse a failed request, but no other difference.
            is_timer: is_background_work(line),
            ..call_with_need(plugin, MissingPart::Files)
        })
        .collect()
}

/// Whether the line is like `open /var/x: permission denied`. A denied IP socket has no path.
fn reports_denied_path(line: &str) -> bool {
    let Some((action, _)) = line.split_once(": permission denied") else {
        return false;
    };
    // `/x/handler.lua:7` is only the position of the error.
    let is_path = |word: &str| word.starts_with('/') && !word.contains(".lua:");
    action.split(' ').any(is_path) || action.contains("unix:/")
}

/// Guesses whether the request went on without the denied access. A request waits neither for a
/// timer nor, usually, for the writing of a file. It does wait for a connection to a Unix socket.
fn is_background_work(denial: &str) -> bool {
    let is_unix_socket = denial.contains("unix");
    denial.contains("context: ngx.timer") || !is_unix_socket
}
