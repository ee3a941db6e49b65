//! Samples Kong's traffic. A sample holds what happened since the previous one.
//!
//! | Source | Gives | Module |
//! |---|---|---|
//! | The access log | Responses by route and status | `responses` |
//! | The stream proxy's log | Connections by route and status | `stream_proxy` |
//! | The error logs | Lua errors, crashes and failures of upstreams | `sampler` |
//! | Both logs, in the first sample | The minutes before the agent started | `history` |
//! | `/status` and `/metrics` | Requests in flight; what the access log lacks | `gauges` |
//! | `/proc` | The workers and their memory | this one |
//!
//! `sources` decides which of them counts the requests and responses.
//!
//! The *sampler* remembers how far the logs were read. The *gauges* collect the readings of
//! Kong's APIs between two samples. `prepared` has the settings from the last `kong prepare`.

mod gauges;
mod listeners;
pub(crate) mod log_files;
mod metrics;
mod probe;
mod proxy_clients;
mod responses;
mod routes;
mod sampler;
mod sent_probes;
mod sources;
pub(crate) mod state;
mod stream_proxy;

use async_trait::async_trait;
use kctl_kong::admin_api::listen::{Listener, Server};
use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::process::{self, ProcessTree};
use kctl_protocol::probe::Probe;
use kctl_protocol::routes::{RouteKey, RouteWatches};
use kctl_protocol::spec::Failure;
use kctl_protocol::time::Timestamp;
use kctl_protocol::traffic::BlindSpots;
use kctl_reconcile::gateway::{Pace, ProbeOutcome, RouteSets, ServerExit, Traffic, TrafficSample};
use kctl_reconcile::traffic::responses::handover::RouteGroups;
use tokio::time::Instant;

use self::listeners::has_proxy;
pub(crate) use self::sampler::list_modules;
use self::sampler::{RawErrors, Sampler, WorkerSet};
use crate::Kong;
use crate::health::database::{look_for_outage, recheck_known_outage};

#[async_trait]
impl Traffic for Kong {
    /// Reads Kong's APIs as often as `pace` asks for, except while Kong lacks its database.
    async fn read_gauges(&self, pace: Pace) {
        if recheck_known_outage(&self.node).await.is_none() {
            self.read_gauges_if_due(pace).await;
        }
    }

    async fn sample_traffic(&self) -> Option<TrafficSample> {
        let (mut sample, raw) = self.read_sample()?;
        if !raw.past.is_empty() || !raw.exited.is_empty() {
            self.read_secrets().await;
        }
        sample.errors = self.mask_errors(raw.uncaught).await;
        sample.logged = self.mask_errors(raw.logged).await;
        sample.exits = Vec::from_iter(raw.exited.iter().map(|server| ServerExit {
            plugin: server.plugin.clone(),
            release: server.digest,
            message: format!("its server {}", server.describe_exit()),
        }));
        // These may quote a value that has been replaced since, so no reading covers them.
        for (at, error) in raw.past {
            let message = error.mask(None);
            let errors = &mut sample.history.as_mut()?.errors;
            errors.push((at, error.with_message(message)));
        }
        Some(sample)
    }

    async fn read_routes_for_history(&self) {
        self.read_routes_if_log_is_recent().await;
    }

    async fn refresh_routes(&self, watches: &RouteWatches) {
        self.read_routes_if_due(watches).await;
    }

    fn select_routes(&self, watches: &RouteWatches) -> RouteSets {
        self.traffic.routes().select(watches)
    }

    fn database_outage(&self) -> Option<Failure> {
        self.node.database_outage.affecting_clients()
    }

    async fn check_database(&self) {
        look_for_outage(&self.node).await;
    }

    async fn probe(&self, probe: &Probe) -> ProbeOutcome {
        let Some(result) = self.send_probe(probe).await else {
            return ProbeOutcome::NotSent;
        };
        match self.node.unless_stopping(result).await {
            Ok(()) => ProbeOutcome::Passed,
            Err(why) => ProbeOutcome::Failed(why),
        }
    }
}

impl Kong {
    fn read_sample(&self) -> Option<(TrafficSample, RawErrors)> {
        let prepared = self.node.read_prepared_cached().ok()?;
        let tree = ProcessTree::of(self.node.prefix()).filter(|tree| !tree.stopped)?;
        let sampler = &mut *self.traffic.sampler();
        let mut sample = TrafficSample {
            // Whether this Kong loads a change by a restart instead of a reload.
            restarts: self.node.must_restart(),
            config_delay_ms: prepared.config_delay_ms(),
            ..TrafficSample::default()
        };

        let is_first_sample = sampler.worker_set.is_none();
        self.follow_workers(sampler, &prepared, &tree);
        if is_first_sample {
            sample.history = Some(self.read_history(sampler, &prepared, &tree, &mut sample));
        }
        let master = tree.master.pid;
        if sampler.has_regained_access_log(master) {
            sampler.open_logs(self.node.prefix(), &prepared, master);
        }
        let log_inputs =
            sampler.read_into(&mut sample, &prepared, master, &mut self.traffic.routes());

        self.add_workers(&mut sample, &sampler.raw, tree);
        self.explain_memory(&prepared, &mut sample);
        if has_crash_in_newest_worker_set(&sample) {
            sampler.crashed_at = Some(Instant::now());
        }

        let mut readings = self.traffic.gauges();
        self.add_requests_and_responses(sampler, &mut readings, log_inputs, master, &mut sample);

        // A Kong with neither an HTTP nor a stream proxy has no requests, so its count of zero is
        // complete.
        if !has_proxy(&prepared) {
            sample.is_counted = true;
        }
        // The blind spots so far are about HTTP requests, which need an HTTP proxy.
        if matches!(prepared.listener(Server::Proxy), Listener::Off) {
            sample.blind_spots = BlindSpots::default();
        }
        if let Some(proxy) = &sampler.stream_proxy {
            proxy.add_blind_spots(&mut sample.blind_spots, Timestamp::now());
        }
        Some((sample, std::mem::take(&mut sampler.raw)))
    }

    /// Combines what the logs say with nginx's request counter and the last scrape of `/metrics`.
    fn add_requests_and_responses(
        &self,
        sampler: &mut Sampler,
        readings: &mut gauges::Readings,
        log_inputs: sources::Inputs,
        master: i32,
        sample: &mut TrafficSample,
    ) {
        if !sample.crashes.is_empty() {
            readings.on_worker_died();
        }
        readings.drain_into(sample);
        let inputs = sources::Inputs {
            counted: readings.take_requests(),
            scrape: readings.scrape.take(),
            ..log_inputs
        };
        // This adds requests and responses to the sample, and returns what to ask Kong's APIs for
        // until the next one.
        readings.demand = sampler.sources.combine(
            inputs,
            &*self.traffic.routes(),
            |ports| proxy_clients::list_clients(master, ports),
            sample,
            Timestamp::now(),
        );
    }

    /// Sets the sampler up again if the serving workers have changed.
    fn follow_workers(&self, sampler: &mut Sampler, prepared: &KongEnv, tree: &ProcessTree) {
        let current = WorkerSet {
            master: tree.master,
            workers: tree.serving().collect(),
        };
        let previous = sampler.worker_set.as_ref();
        if previous == Some(&current) {
            return;
        }

        let previous_workers = previous
            .map(|set| set.workers.as_slice())
            .unwrap_or_default();
        let new_workers = current
            .workers
            .iter()
            .filter(|worker| !previous_workers.contains(worker))
            .count();
        self.traffic.gauges().on_workers_changed(
            tree.master,
            prepared.worker_processes(),
            new_workers,
        );

        sampler.open_logs(self.node.prefix(), prepared, tree.master.pid);
        sampler.watch_servers(prepared);
        // Kong loads kctl's plugins through the links in this directory.
        let link_dir = prepared.conf.link_dir(&self.node.managed_path);
        sampler.modules = link_dir.as_deref().map(list_modules).unwrap_or_default();
        sampler.worker_set = Some(current);
    }

    /// Adds the workers and their memory to a sample that already has its log entries. Drops the
    /// logged crashes of workers that still serve.
    fn add_workers(&self, sample: &mut TrafficSample, raw: &RawErrors, mut tree: ProcessTree) {
        // List the workers again: one that started a moment ago may have written a log entry.
        let has_entries = raw.uncaught.len() + sample.crashes.len() + raw.logged.len() > 0;
        if has_entries && let Some(latest) = ProcessTree::of(self.node.prefix()) {
            tree = latest;
        }

        sample.serving = tree.serving().map(|worker| worker.pid).collect();
        sample.draining = tree.draining().map(|worker| worker.pid).collect();
        // A worker that still serves has not crashed, whatever the log says.
        sample
            .crashes
            .retain(|crash| !sample.serving.contains(&crash.pid));
        // These are the processes that the last reload has replaced.
        sample.predecessors = self.node.state_file.snapshot().replaced;
        sample.memory = sample
            .serving
            .iter()
            .copied()
            .filter_map(process::private_memory)
            .sum();
    }
}

/// Ignores the workers that the last reload replaced, whose crashes say nothing about the new ones.
fn has_crash_in_newest_worker_set(sample: &TrafficSample) -> bool {
    sample
        .crashes
        .iter()
        .any(|crash| !sample.predecessors.contains(&crash.pid))
}

// Each method calls the inherent method of the same name; none is recursive.
impl sources::RouteLookup for routes::Routes {
    fn find_by_label(&self, label: &str) -> Option<RouteKey> {
        self.find_by_label(label)
    }

    fn matches_by_host(&self) -> bool {
        self.matches_by_host()
    }

    fn has_grpc_routes(&self) -> bool {
        self.has_grpc_routes()
    }

    fn list_groups(&self) -> RouteGroups {
        self.list_groups()
    }
}
