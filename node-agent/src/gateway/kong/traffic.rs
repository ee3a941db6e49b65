//! Samples Kong's traffic. A sample holds what happened since the previous one.
//!
//! | Source | Gives | Module |
//! |---|---|---|
//! | The access log | Responses by status | `responses` |
//! | The error logs | Lua errors, crashes and failures of upstreams | `sampler` |
//! | Both logs, in the first sample | The minutes before the agent started | `history` |
//! | `/status` and `/metrics` | Requests in flight; responses, without an access log | `gauges` |
//! | `/proc` | The workers and their memory | this one |
//!
//! `self.sampler` remembers how far the logs were read. `self.gauges` collects the readings of
//! Kong's APIs between two samples. `prepared` has the settings from the last `kong prepare`.

pub(super) mod gauges;
mod history;
mod log_files;
mod probe;
mod responses;
mod sampler;

use std::sync::Arc;

use async_trait::async_trait;
use kctl_shared::probe::Probe;
use kctl_shared::spec::{Failure, KongRole};
use tokio::time::Instant;

pub(super) use self::sampler::Sampler;
use self::sampler::{WorkerSet, list_modules};
use super::Kong;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::installation;
use crate::gateway::process::{self, ProcessTree};
use crate::gateway::{Pace, Traffic, TrafficSample};

#[async_trait]
impl Traffic for Kong {
    /// Reads Kong's APIs as often as `pace` asks for, except while Kong lacks its database.
    async fn read_gauges(&self, pace: Pace) {
        if self.recheck_known_outage().await.is_none() {
            self.read_gauges_if_due(pace).await;
        }
    }

    fn sample_traffic(&self) -> Option<TrafficSample> {
        let prepared = self.read_prepared_cached()?;
        let tree = ProcessTree::of(self.prefix()).filter(|tree| !tree.stopped)?;
        let sampler = &mut *self.sampler.lock();
        let mut sample = TrafficSample {
            restarts: self.must_restart(),
            config_delay_ms: prepared.config_delay_ms(),
            ..TrafficSample::default()
        };

        let is_first_sample = sampler.worker_set.is_none();
        self.follow_workers(sampler, &prepared, &tree);
        if is_first_sample {
            sample.history = Some(self.read_history(sampler, &prepared, &tree));
        }
        sampler.read_into(&mut sample, &prepared, tree.master.pid);
        // The count of requests is complete if there is an access log, or no proxy to count for.
        sample.is_counted = sampler.access_log.is_some() || !has_proxy(&prepared);

        self.add_workers(&mut sample, tree);
        // Crashes of the workers that the last reload replaced say nothing about the present ones.
        let has_new_crash = sample
            .crashes
            .iter()
            .any(|crash| !sample.predecessors.contains(&crash.pid));
        if has_new_crash {
            sampler.crashed_at = Some(Instant::now());
        }

        // Add the readings of the APIs. They supply the count of requests if the logs do not.
        let mut readings = self.gauges.lock();
        readings.has_access_log = sample.is_counted;
        if !sample.crashes.is_empty() {
            readings.on_worker_died();
        }
        readings.drain_into(&mut sample);
        Some(sample)
    }

    fn database_outage(&self) -> Option<Failure> {
        self.database_outage.affecting_clients()
    }

    async fn check_database(&self) {
        self.look_for_outage().await;
    }

    async fn probe(&self, probe: &Probe) -> Option<Result<(), String>> {
        let result = self.send_probe(probe).await?;
        Some(self.unless_stopping(result).await)
    }
}

impl Kong {
    /// As [`Self::read_prepared`], for what runs many times a second: parses the file only after it
    /// changed.
    pub(super) fn read_prepared_cached(&self) -> Option<Arc<KongEnv>> {
        let dialect = self.dialect();
        let file = dialect
            .prepared_file
            .map_or_else(|| self.config.conf.clone(), |name| self.prefix().join(name));
        let stamp = installation::stamp([file]);

        let cache = &mut self.sampler.lock().prepared;
        if let Some((cached_stamp, prepared)) = cache.as_ref()
            && *cached_stamp == stamp
            && prepared.dialect == dialect
        {
            return Some(prepared.clone());
        }

        // Clear the outdated entry first, in case the file cannot be read.
        *cache = None;
        let prepared = Arc::new(self.read_prepared().ok()?);
        *cache = Some((stamp, prepared.clone()));
        Some(prepared)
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

        let new_workers = current
            .workers
            .iter()
            .filter(|worker| previous.is_none_or(|set| !set.workers.contains(worker)))
            .count();
        self.gauges.lock().on_workers_changed(
            tree.master,
            prepared.worker_processes(),
            new_workers,
        );

        sampler.open_logs(self.prefix(), prepared, tree.master.pid);
        sampler.watch_servers(prepared);
        let link_dir = prepared.conf.link_dir(&self.managed_path);
        sampler.modules = link_dir.as_deref().map(list_modules).unwrap_or_default();
        sampler.worker_set = Some(current);
    }

    /// Adds the workers and their memory to a sample that already has its log entries.
    fn add_workers(&self, sample: &mut TrafficSample, mut tree: ProcessTree) {
        // List the workers again: one that started a moment ago may have written a log entry.
        let has_entries = sample.errors.len() + sample.crashes.len() + sample.logged.len() > 0;
        if has_entries && let Some(latest) = ProcessTree::of(self.prefix()) {
            tree = latest;
        }

        sample.serving = tree.serving().map(|worker| worker.pid).collect();
        sample.draining = tree.draining().map(|worker| worker.pid).collect();
        // A worker that still serves has not crashed, whatever the log says.
        sample
            .crashes
            .retain(|crash| !sample.serving.contains(&crash.pid));
        sample.predecessors = self.state_file.snapshot().replaced;
        sample.memory = sample
            .serving
            .iter()
            .copied()
            .filter_map(process::private_memory)
            .sum();
    }
}

/// Whether this Kong serves clients, over HTTP or as a stream proxy.
pub(super) fn has_proxy(prepared: &KongEnv) -> bool {
    let is_off = |key| {
        prepared
            .get(key)
            .is_some_and(|listen| listen.trim() == "off")
    };
    let are_listeners_off = is_off("proxy_listen") && is_off("stream_listen");
    prepared.role() != KongRole::ControlPlane && !are_listeners_off
}
