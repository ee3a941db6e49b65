//! Samples Kong's traffic: errors from its error logs, requests from its access log or, without one, from `/status`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kctl_shared::name::PluginName;
use kctl_shared::spec::KongRole;
use tokio::time::Instant;

use super::Kong;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::log_file::LogFile;
use crate::gateway::process::{ProcessId, ProcessTree};
use crate::gateway::uncaught::{self, Module};
use crate::gateway::{
    CountPrecision, TrafficSample, WantedPlugins, admin_api, error_log, resolve, supervised,
};

/// Bytes of a log that are in memory at once. An agent that starts reads as many of the past.
const CHUNK: u64 = 256 << 10;
/// Chunks of a log that one sample reads at most; it skips older text.
const CHUNKS: u64 = 32;
/// Time between two requests for `/status`, which costs Kong a connection to its database.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Requests by which two readings of `/status` may be off, because the agent's own are in flight.
const STATUS_NOISE: u64 = 1;

/// What is kept between two samples.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// The workers for which the fields below were set up.
    workers: Vec<ProcessId>,
    error_logs: Vec<LogFile>,
    access_log: Option<LogFile>,
    modules: Vec<Module>,
    /// Plugins that have thrown errors in these workers.
    throwing: BTreeSet<String>,
    /// When `/status` was read, its `total_requests`, and the number of the agent's own requests.
    status: Option<(Instant, u64, u64)>,
}

impl Kong {
    pub(super) async fn sampled(&self, counting: CountPrecision) -> Option<TrafficSample> {
        let (armed, tree) =
            (self.armed().ok()?, ProcessTree::of(self.prefix()).filter(|tree| !tree.stopped)?);
        let mut sampler = self.sampler.lock().await;
        let workers: Vec<_> = tree.serving().collect();
        let is_backlog = sampler.error_logs.is_empty();
        if workers != sampler.workers || is_backlog {
            self.set_up(&mut sampler, &armed, tree.master.pid);
            if let Some((_, total, _)) = &mut sampler.status {
                // Each new worker connects to Kong's event broker with a request, often twice.
                *total += 2 * workers.len() as u64;
            }
            sampler.workers = workers;
            sampler.throwing.clear();
        }

        // The only await comes before anything is read, so a cancelled sample loses nothing.
        let requests = match &mut sampler.access_log {
            _ if !has_proxy(&armed) => Some(0),
            Some(log) => Some(count_lines(log, counting)),
            None => self.count_by_status(&mut sampler.status, &armed, counting).await,
        };

        let mut sample =
            TrafficSample { requests, is_backlog, restarts: self.restarts(), ..TrafficSample::default() };
        let Sampler { error_logs, modules, workers, throwing, .. } = &mut *sampler;
        let mut skipped = 0;
        for log in error_logs.iter_mut() {
            skipped += read_chunks(log, |text| {
                let text = String::from_utf8_lossy(text);
                let found = error_log::entries(&text)
                    .filter_map(|e| uncaught::parse(e, armed.dialect.version, modules));
                sample
                    .errors
                    .extend(found.filter(|error| workers.iter().any(|worker| worker.pid == error.pid)));
            });
        }
        throwing.extend(sample.errors.iter().map(|error| error.plugin.clone()));

        let too_fast = (skipped > 0).then(|| "it grows too fast to read all of it".to_owned());
        sample.unreadable = unreadable(&armed, error_logs.first(), tree.master.pid).or(too_fast);
        Some(sample)
    }

    /// Whether `wanted` takes away a release that throws errors.
    pub(super) async fn ends_errors(&self, wanted: &WantedPlugins) -> bool {
        let running = self.record.memory().proof.map(|proof| proof.wanted.listed).unwrap_or_default();
        let throwing = &self.sampler.lock().await.throwing;
        running.iter().any(|(plugin, release)| {
            throwing.contains(plugin.as_str()) && wanted.listed.get(plugin) != Some(release)
        })
    }

    /// Opens the logs of a new set of workers. Logs that stay the same keep their position.
    fn set_up(&self, sampler: &mut Sampler, armed: &KongEnv, master: i32) {
        let path =
            |key: &str, default: &str| log_path(self.prefix(), armed.get(key).unwrap_or(default), master);
        let mut open: Vec<_> = sampler.error_logs.drain(..).chain(sampler.access_log.take()).collect();
        let mut follow = |path: &Path, back| match open.iter().position(|log| log.path() == path) {
            Some(at) => open.swap_remove(at),
            None => LogFile::near_end(path, back),
        };

        let mut errors =
            ["proxy_error_log", "proxy_stream_error_log"].map(|key| path(key, "logs/error.log")).to_vec();
        errors.dedup();
        sampler.error_logs = errors.iter().map(|path| follow(path, CHUNK)).collect();

        // A line must stand for one request to the proxy, and come at once.
        let access = follow(&path("proxy_access_log", "logs/access.log"), 0);
        let others = ["admin_access_log", "status_access_log"].map(|key| path(key, "off"));
        let is_shared =
            others.iter().chain(&errors).filter_map(|path| id(path)).any(|o| access.ids().any(|a| a == o));
        let has_options =
            armed.get("proxy_access_log").is_some_and(|value| value.split_whitespace().count() > 2);
        sampler.access_log = (!is_shared && !has_options && is_written(&access, master)).then_some(access);

        sampler.modules =
            armed.generation(&self.ours).map(|generation| modules(&generation)).unwrap_or_default();
    }

    /// Requests since the last call. nginx counts those to Kong's own APIs too; the agent subtracts its own.
    async fn count_by_status(
        &self,
        last: &mut Option<(Instant, u64, u64)>,
        armed: &KongEnv,
        counting: CountPrecision,
    ) -> Option<u64> {
        let interval = if counting == CountPrecision::Any { STATUS_INTERVAL } else { STATUS_INTERVAL / 4 };
        if last.is_some_and(|(at, ..)| at.elapsed() < interval) {
            return Some(0);
        }
        let total = self.status_api(armed).or_else(|| self.admin(armed))?.total_requests().await?;
        let own = admin_api::requests_sent();

        let (_, total_before, own_before) = last.unwrap_or((Instant::now(), total, own));
        let others = total.saturating_sub(total_before).saturating_sub(own - own_before);
        // What may be noise is carried over to the next reading, so that sparse requests add up.
        let carried = if others > STATUS_NOISE { 0 } else { others };
        *last = Some((Instant::now(), total - carried, own));
        Some(others - carried)
    }
}

fn has_proxy(armed: &KongEnv) -> bool {
    let is_off = |key| armed.get(key).is_some_and(|listen| listen.trim() == "off");
    armed.role() != KongRole::ControlPlane && !(is_off("proxy_listen") && is_off("stream_listen"))
}

/// The file of a setting like `logs/access.log combined`. Kong's standard streams are not the agent's.
fn log_path(prefix: &Path, setting: &str, master: i32) -> PathBuf {
    match setting.split_whitespace().next().unwrap_or_default() {
        "/dev/stdout" => format!("/proc/{master}/fd/1").into(),
        "/dev/stderr" | "stderr" => {
            supervised::stderr_copy().unwrap_or_else(|| format!("/proc/{master}/fd/2").into())
        }
        name => supervised::readable(prefix.join(name)),
    }
}

fn id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Whether the log is readable and nginx has it open: a custom template may log elsewhere.
fn is_written(log: &LogFile, master: i32) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{master}/fd")).into_iter().flatten().flatten();
    let open: BTreeSet<_> = descriptors.filter_map(|descriptor| id(&descriptor.path())).collect();
    // Without the right to see the master's files, the settings have to do.
    log.ids().any(|id| open.is_empty() || open.contains(&id))
}

/// Why errors of plugins do not reach the agent.
fn unreadable(armed: &KongEnv, log: Option<&LogFile>, master: i32) -> Option<String> {
    if let Some(level @ ("crit" | "alert" | "emerg")) = armed.get("log_level") {
        return Some(format!("log_level = {level} hides errors"));
    }
    let setting = armed.get("proxy_error_log").unwrap_or("logs/error.log");
    let log = log.filter(|log| supervised::stderr_copy().is_none_or(|copy| copy != log.path()))?;
    (!is_written(log, master))
        .then(|| format!("proxy_error_log = {setting} is not a readable file that Kong writes to"))
}

/// Passes the new text of a log to `take`; returns the number of bytes that were skipped.
fn read_chunks(log: &mut LogFile, mut take: impl FnMut(&[u8])) -> u64 {
    let skipped = log.skip(CHUNK * CHUNKS);
    (0..CHUNKS).map(|_| log.read(CHUNK)).take_while(|text| !text.is_empty()).for_each(|text| take(&text));
    skipped
}

fn count_lines(log: &mut LogFile, counting: CountPrecision) -> u64 {
    if counting == CountPrecision::Any {
        return log.skip(0).min(1);
    }
    let mut lines = 0;
    read_chunks(log, |text| lines += text.iter().filter(|byte| **byte == b'\n').count() as u64);
    lines
}

/// The Lua files of all plugins in a generation.
fn modules(generation: &Path) -> Vec<Module> {
    let list = |dir: &str| fs::read_dir(generation.join(dir)).into_iter().flatten().flatten();
    let mut modules = Vec::new();
    for plugin in list("kong/plugins").filter_map(|entry| PluginName::parse(entry.file_name().to_str()?).ok())
    {
        let mut files = resolve::extras_of(generation, &plugin);
        let mut dirs = vec![format!("kong/plugins/{plugin}")];
        while let Some(dir) = dirs.pop() {
            for entry in list(&dir) {
                let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
                let paths = if is_dir { &mut dirs } else { &mut files };
                paths.push(format!("{dir}/{}", entry.file_name().display()));
            }
        }
        modules.extend(files.into_iter().map(|path| Module { plugin: plugin.to_string(), path }));
    }
    modules
}
