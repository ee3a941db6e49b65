//! Builds each sample of Kong's traffic from its logs, its processes, and what its APIs have said.
//!
//! [`Gauges`] collects the answers of Kong's `/status` and `/metrics` between two samples.
//! [`Sources`] combines them with the access log into counts of requests and responses.
//!
//! A reload may change the logs, their format and the plugins' files, so the sampler sets itself up
//! again whenever the serving workers change. `prepared` has the settings that Kong runs with.

mod attribution;
mod error_logs;
mod history;
mod logs;
mod lua_files;
mod memory;
mod server_exits;

use kctl_kong::admin_api::listen::{self, KongListener};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::uncaught::RawError;
use kctl_kong::process::{self, ProcessId, ProcessTree};
use kctl_kong::servers::ReleaseServer;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::BlindSpots;
use kctl_reconcile::gateway::{ServerExit, TrafficSample};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::logs::Logs;
pub(crate) use self::lua_files::list_modules;
use self::memory::MemoryWatch;
use self::server_exits::ServerExits;
use super::gauges::Gauges;
use super::listeners::has_proxy;
use super::log_files::CHUNK_BYTES;
use super::proxy_clients::list_clients;
use super::routes::Routes;
use super::sent_probes::SentProbes;
use super::sources::Sources;
use crate::node::KongNode;

#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// The first sample could not tell from the logs whether Kong had traffic before.
    pub lacks_history: bool,
    has_sampled: bool,
    /// The processes for which `logs` and `server_exits` were set up.
    master: Option<ProcessId>,
    workers: Vec<ProcessId>,
    logs: Logs,
    server_exits: ServerExits,
    sources: Sources,
    memory: MemoryWatch,
}

/// The parts of a sample that may quote secrets, and have yet to be masked.
pub(super) struct RawErrors {
    pub uncaught: Vec<RawError>,
    /// Errors that plugins have logged themselves.
    pub logged: Vec<RawError>,
    /// From before the agent's start.
    pub past: Vec<(Timestamp, RawError)>,
    /// The plugin servers that have exited.
    pub exited: Vec<ReleaseServer>,
}

impl RawErrors {
    /// Adds `exited` and `past` to the sample, but neither `uncaught` nor `logged`.
    pub fn add_exits_and_past(self, sample: &mut TrafficSample) {
        sample.exits = Vec::from_iter(self.exited.iter().map(|server| ServerExit {
            plugin: server.plugin.clone(),
            release: server.digest,
            message: format!("its server {}", server.describe_exit()),
        }));
        if let Some(history) = &mut sample.history {
            for (at, error) in self.past {
                // An old error may quote a secret that Kong no longer has, so no reading covers it.
                history.errors.push((at, error.mask(None)));
            }
        }
    }
}

impl Sampler {
    /// The requests that the agent has sent itself.
    pub fn sent_probes(&mut self) -> &mut SentProbes {
        &mut self.logs.probes
    }

    /// Sets the sampler up again if the serving workers have changed. Call it before each sample.
    pub fn follow_workers(
        &mut self,
        node: &KongNode,
        prepared: &KongEnv,
        tree: &ProcessTree,
        gauges: &Mutex<Gauges>,
    ) {
        let workers = Vec::from_iter(tree.serving());
        if self.master == Some(tree.master) && self.workers == workers {
            return;
        }
        let new_workers = workers.iter().filter(|id| !self.workers.contains(id));
        gauges.lock().on_workers_changed(
            tree.master,
            prepared.worker_processes(),
            new_workers.count(),
        );
        // A hang of the former workers says nothing about the new ones.
        node.health.lock().hung_at = None;

        // Only the first sample needs the requests from before the agent's start.
        let history_bytes = if self.has_sampled { 0 } else { CHUNK_BYTES };
        let master = tree.master.pid;
        let access_log = self
            .logs
            .open(node.prefix(), prepared, master, history_bytes);
        self.sources.log.set(access_log);
        self.server_exits.watch(prepared);
        // Kong loads kctl's plugins through the links in this directory.
        let link_dir = prepared.conf.link_dir(&node.managed_path);
        self.logs.errors.modules = link_dir.as_deref().map(list_modules).unwrap_or_default();
        self.master = Some(tree.master);
        self.workers = workers;
    }

    /// Takes a sample. It lacks its errors and exits, which are returned separately.
    pub fn sample(
        &mut self,
        node: &KongNode,
        prepared: &KongEnv,
        tree: ProcessTree,
        gauges: &Mutex<Gauges>,
        routes: &Mutex<Routes>,
    ) -> (TrafficSample, RawErrors) {
        let master = tree.master.pid;
        let mut sample = TrafficSample {
            restarts: node.must_restart(),
            config_delay_ms: prepared.config_delay_ms(),
            ..TrafficSample::default()
        };
        let mut past = Vec::new();
        if !self.has_sampled {
            self.has_sampled = true;
            self.read_past_responses(node, prepared, &tree, routes, &mut sample);
            past = history::read_past_errors(&mut self.logs.errors, prepared);
        }
        // An unreadable log may become readable without new workers, when nginx reopens its logs.
        if self.logs.has_regained_access_log(master) {
            let access_log = self.logs.open(node.prefix(), prepared, master, 0);
            self.sources.log.set(access_log);
        }

        // The new lines are from after the last sample, unless nginx buffers the access log.
        let time_of_new_lines = self.sources.log.date_new_lines(Timestamp::steady());
        let (mut requests, error_log) =
            self.logs
                .read(prepared, master, time_of_new_lines, &mut routes.lock());
        sample.log_fault = self.logs.find_fault(error_log.is_unreadable, master);
        sample.unreadable = error_log.problem;
        sample.crashes = error_log.crashes;
        let raw = RawErrors {
            uncaught: error_log.uncaught,
            logged: error_log.logged,
            past,
            exited: self.server_exits.read_new(prepared),
        };

        add_workers(node, tree, &raw, &mut sample);
        // New entities in Kong may explain a rise of its memory, which is then no leak.
        sample.is_memory_explained = self.memory.is_rise_explained(node, prepared, &sample);
        // The crashes of workers that the last reload replaced say nothing about the new ones.
        let mut crashed_pids = sample.crashes.iter().map(|crash| crash.pid);
        if crashed_pids.any(|pid| !sample.predecessors.contains(&pid)) {
            node.health.lock().crashed_at = Some(Instant::now());
        }

        let mut gauges = gauges.lock();
        gauges.drain_into(&mut sample);
        // Kong stalls when a request for `/status` waits so long that its workers may hang.
        node.health.lock().stalled_at = gauges.stalled_at;
        // Beside the access log's lines, add nginx's own counter and the answer of `/metrics`.
        requests.counted = gauges.take_requests();
        requests.scrape = gauges.scrape.take();
        // This adds the requests to `sample`, and returns what to ask the APIs for from now on.
        gauges.needs = self.sources.combine(
            requests,
            &mut *routes.lock(),
            |ports| list_clients(master, ports),
            &mut sample,
            Timestamp::steady(),
        );
        self.adapt_to_listeners(prepared, &mut sample);
        (sample, raw)
    }

    fn adapt_to_listeners(&self, prepared: &KongEnv, sample: &mut TrafficSample) {
        // A Kong with neither an HTTP nor a stream proxy has no requests, so its count of zero is
        // complete.
        sample.is_counted |= !has_proxy(prepared);
        // A blind spot is what the agent cannot see of requests, such as their statuses. The sample
        // has only those of HTTP at this point, so drop them if Kong has no HTTP proxy.
        if prepared.listener(listen::Server::Proxy) == KongListener::Off {
            sample.blind_spots = BlindSpots::default();
        }
        if let Some(proxy) = &self.logs.stream_proxy {
            proxy.add_blind_spots(&mut sample.blind_spots, Timestamp::steady());
        }
    }
}

/// Adds the workers and their memory to a sample that already has its log entries.
fn add_workers(
    node: &KongNode,
    mut tree: ProcessTree,
    raw: &RawErrors,
    sample: &mut TrafficSample,
) {
    // List the workers again: one that started a moment ago may have written a log entry.
    let has_entries = raw.uncaught.len() + sample.crashes.len() + raw.logged.len() > 0;
    if has_entries && let Some(latest) = ProcessTree::of(node.prefix()) {
        tree = latest;
    }

    sample.serving = tree.serving().map(|worker| worker.pid).collect();
    sample.draining = tree.draining().map(|worker| worker.pid).collect();
    let serving = &sample.serving;
    // A worker that still serves has not crashed, whatever the log says.
    sample.crashes.retain(|crash| !serving.contains(&crash.pid));
    // The workers that the agent's last reload replaced.
    sample.predecessors = node.state_file.snapshot().replaced;
    let pids = serving.iter().copied();
    sample.memory = pids.filter_map(process::private_memory).sum();
}
