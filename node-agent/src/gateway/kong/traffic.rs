//! Samples Kong's traffic: answers from its access log, errors and crashes from its error logs, and its workers.

pub(super) mod gauges;
mod history;
mod probe;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use kctl_shared::name::PluginName;
use kctl_shared::probe::Probe;
use kctl_shared::spec::{Failure, KongRole};
use kctl_shared::timeline::Counts;
use memchr::memmem::Finder;
use tokio::time::Instant;

use super::Kong;
use crate::gateway::ServerExit;
use crate::gateway::admin_api::USER_AGENT;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::installation::{self, resolve};
use crate::gateway::logs::access_log::{Answer, Formats};
use crate::gateway::logs::log_file::{self, LogFile, id};
use crate::gateway::logs::uncaught::{self, Module};
use crate::gateway::logs::{entry, error_log};
use crate::gateway::process::plugin_servers;
use crate::gateway::process::supervised::{self, Stream};
use crate::gateway::process::{self, ProcessId, ProcessTree};
use crate::gateway::{Pace, Traffic, TrafficSample};
use crate::guarded;
use crate::servers::{Exits, Server};
use kctl_shared::time::Timestamp;

/// Bytes of a log that are in memory at once. An agent that starts reads as many of the past.
const CHUNK: u64 = 256 << 10;
/// Chunks of a log that one sample reads at most; it skips older text.
const CHUNKS: u64 = 32;
/// Lines that plugins logged themselves that one sample keeps.
const LOGGED: usize = 32;
/// The statuses with which Kong answers for an upstream that failed.
const GATEWAY_ERRORS: [[u8; 3]; 3] = [*b"502", *b"503", *b"504"];

/// What is kept between two samples.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// When a serving worker last crashed.
    pub crashed_at: Option<Instant>,
    /// Kong's settings, with the stamp of the file that they were read from.
    prepared: Option<(u64, Arc<KongEnv>)>,
    /// The master and the workers for which the fields below were set up.
    tree: Option<(ProcessId, Vec<ProcessId>)>,
    error_logs: Vec<LogFile>,
    /// The files of the first error log when the master was last seen to have one of them open.
    written: Option<Vec<(u64, u64)>>,
    access_log: Option<AccessLog>,
    modules: Vec<Module>,
    /// The servers of kctl's that Kong's settings name, with their number of exits once it was read.
    servers: Vec<(Server, Option<u64>)>,
    /// Failures of upstreams in the last sample whose answers may be still to come.
    upstream_failures: u64,
    /// The access log showed whether Kong had traffic before the first sample.
    knows_past: bool,
}

#[derive(Debug)]
struct AccessLog {
    file: LogFile,
    reader: LineReader,
}

#[derive(Debug)]
struct LineReader {
    formats: Formats,
    /// Kong's APIs or its errors are logged there too, as is usual in containers.
    is_shared: bool,
    /// Finds the agent's own requests.
    own: Finder<'static>,
}

#[async_trait]
impl Traffic for Kong {
    async fn read_gauges(&self, pace: Pace) {
        if self.confirm_outage().await.is_none() {
            self.read_gauges_now(pace).await;
        }
    }

    fn traffic(&self) -> Option<TrafficSample> {
        let prepared = self.prepared_for_samples()?;
        let tree = ProcessTree::of(self.prefix()).filter(|tree| !tree.stopped)?;
        let sampler = &mut *self.sampler.lock();
        let is_first = sampler.tree.is_none();
        let mut sample = TrafficSample {
            restarts: self.restarts(),
            ..TrafficSample::default()
        };
        self.follow_workers(sampler, &prepared, &tree);
        sample.past = is_first.then(|| self.read_past(sampler, &prepared, &tree));

        // nginx logs an upstream's failure before the answer, so the error log is read second.
        let gateway_errors = sampler
            .access_log
            .as_mut()
            .map_or(0, |log| log.count(&mut sample.counts));
        let (failures, skipped) = sampler.read_errors(&prepared, tree.master.pid, &mut sample);
        sample.exits = sampler.read_exits(&prepared);
        let too_fast = (skipped > 0).then(|| "it grows too fast to read all of it".to_owned());
        sample.unreadable = sampler.unreadable(&prepared, tree.master.pid).or(too_fast);
        let known = if sample.unreadable.is_some() {
            u64::MAX
        } else {
            sampler.upstream_failures + failures
        };
        sample.counts.upstream_errors += gateway_errors.min(known);
        sampler.upstream_failures = failures.min(known.saturating_sub(gateway_errors));

        // Look at the workers again, so that the writer of every line is among them.
        let has_lines = sample.errors.len() + sample.crashes.len() + sample.logged.len() > 0;
        let tree = has_lines
            .then(|| ProcessTree::of(self.prefix()))
            .flatten()
            .unwrap_or(tree);
        sample.serving = tree.serving().map(|worker| worker.pid).collect();
        sample.draining = tree.draining().map(|worker| worker.pid).collect();
        sample
            .crashes
            .retain(|crash| !sample.serving.contains(&crash.pid));
        sample.predecessors = self.record.memory().replaced;
        sample.memory = sample
            .serving
            .iter()
            .copied()
            .filter_map(process::private_memory)
            .sum();
        if sample
            .crashes
            .iter()
            .any(|crash| !sample.predecessors.contains(&crash.pid))
        {
            sampler.crashed_at = Some(Instant::now());
        }

        sample.is_counted = sampler.access_log.is_some() || !has_proxy(&prepared);
        sample.config_delay_ms = prepared.config_delay_ms();
        let mut readings = self.gauges.lock();
        readings.are_logged = sample.is_counted;
        sample.crashes.iter().for_each(|_| readings.worker_died());
        readings.add_to(&mut sample);
        Some(sample)
    }

    fn database_outage(&self) -> Option<Failure> {
        self.database_outage.affecting_clients()
    }

    async fn check_database(&self) {
        self.look_for_outage().await;
    }

    async fn probe(&self, probe: &Probe) -> Option<Result<(), String>> {
        Some(self.unless_stopping(self.probed(probe).await?).await)
    }
}

impl Kong {
    /// As [`Self::prepared`], for what runs many times a second: parses the file only after it changed.
    pub(super) fn prepared_for_samples(&self) -> Option<Arc<KongEnv>> {
        let dialect = self.dialect();
        let file = dialect
            .prepared
            .map_or_else(|| self.config.conf.clone(), |name| self.prefix().join(name));
        let stamp = installation::stamp([file]);

        let known = &mut self.sampler.lock().prepared;
        known.take_if(|(read, prepared)| *read != stamp || prepared.dialect != dialect);
        if known.is_none() {
            *known = Some((stamp, Arc::new(self.prepared().ok()?)));
        }
        known.as_ref().map(|(_, prepared)| prepared.clone())
    }

    /// Opens the logs of a new set of workers. Logs that stay the same keep their position.
    fn follow_workers(&self, sampler: &mut Sampler, prepared: &KongEnv, tree: &ProcessTree) {
        let master = tree.master.pid;
        let workers = Vec::from_iter(tree.serving());
        let former = sampler.tree.replace((tree.master, workers.clone()));
        if former == sampler.tree {
            return;
        }
        let back = if former.is_none() { CHUNK } else { 0 };
        let known = former.map_or_else(Vec::new, |(_, workers)| workers);
        let new = workers
            .iter()
            .filter(|worker| !known.contains(worker))
            .count();
        self.gauges
            .lock()
            .workers_changed(tree.master, prepared.worker_processes(), new);

        let path = |key: &str, default: &str| {
            log_path(self.prefix(), prepared.get(key).unwrap_or(default), master)
        };
        let mut open: Vec<_> = sampler
            .error_logs
            .drain(..)
            .chain(sampler.access_log.take().map(|log| log.file))
            .collect();
        let mut follow = |path: &Path, back| match open.iter().position(|log| log.path() == path) {
            Some(at) => open.remove(at),
            None => LogFile::near_end(path, back),
        };

        let mut errors = ["proxy_error_log", "proxy_stream_error_log"]
            .map(|key| path(key, "logs/error.log"))
            .to_vec();
        errors.dedup();
        sampler.error_logs = errors.iter().map(|path| follow(path, CHUNK)).collect();
        sampler.written = None;

        // Every request must have a line, and that must come at once.
        let file = follow(&path("proxy_access_log", "logs/access.log"), back);
        let options: Vec<_> = prepared
            .get("proxy_access_log")
            .unwrap_or_default()
            .split_whitespace()
            .skip(1)
            .collect();
        sampler.access_log =
            (has_proxy(prepared) && options.len() < 2 && is_written(&file, master)).then(|| {
                let others = ["admin_access_log", "status_access_log"].map(|key| path(key, "off"));
                let is_shared = supervised::is_copy(file.path())
                    || others
                        .iter()
                        .chain(&errors)
                        .filter_map(|path| id(path))
                        .any(|o| file.ids().any(|a| a == o));
                let confs = ["nginx-kong.conf", "nginx.conf"]
                    .map(|name| guarded::read_to_string(self.prefix().join(name)));
                let formats = Formats::of(
                    options.first().copied(),
                    &confs.map(Result::unwrap_or_default),
                );
                AccessLog {
                    file,
                    reader: LineReader {
                        formats,
                        is_shared,
                        own: Finder::new(USER_AGENT.as_str()),
                    },
                }
            });

        let counted =
            |server: &Server| sampler.servers.iter().find(|(known, _)| known == server)?.1;
        let servers = plugin_servers::of(prepared)
            .into_iter()
            .filter_map(|server| server.own());
        sampler.servers = servers
            .map(|server| (server.clone(), counted(&server)))
            .collect();
        sampler.modules = prepared
            .conf
            .link_dir(&self.ours)
            .map(|link_dir| modules(&link_dir))
            .unwrap_or_default();
    }
}

impl Sampler {
    /// Returns how many failures of upstreams were logged, and how many bytes were skipped.
    fn read_errors(
        &mut self,
        prepared: &KongEnv,
        master: i32,
        sample: &mut TrafficSample,
    ) -> (u64, u64) {
        let mut failures = 0;
        let mut skipped = 0;
        for log in &mut self.error_logs {
            skipped += read_chunks(log, |text| {
                for entry in &entry::entries(&entry::decode(text)) {
                    if error_log::blames_upstream(entry) {
                        failures += 1;
                    } else if let Some(error) =
                        uncaught::parse(entry, prepared.dialect.version, &self.modules)
                    {
                        sample.errors.push(error);
                    } else {
                        sample.crashes.extend(error_log::crash(entry, master));
                        sample.logged.extend(
                            (sample.logged.len() < LOGGED)
                                .then(|| uncaught::logged(entry))
                                .flatten(),
                        );
                    }
                }
            });
        }
        (failures, skipped)
    }

    /// The latest exit of each server that has had one since the last sample. A server restarts at most once a second.
    fn read_exits(&mut self, prepared: &KongEnv) -> Vec<ServerExit> {
        let in_use_since = process::time_of(process::ticks_of(prepared.modified));
        let since = in_use_since.max(Timestamp::now().minus_ms(plugin_servers::RECENT_MS));
        let exit = |(server, counted): &mut (Server, Option<u64>)| {
            let Exits { count, at, last } = server.exits();
            let is_new = counted
                .replace(count)
                .map_or(at >= since, |counted| count > counted);
            is_new.then(|| ServerExit {
                plugin: server.plugin.clone(),
                release: server.digest,
                words: format!("its server {last}"),
            })
        };
        self.servers.iter_mut().filter_map(exit).collect()
    }

    /// Why errors of plugins do not reach the agent.
    fn unreadable(&mut self, prepared: &KongEnv, master: i32) -> Option<String> {
        if let Some(level @ ("crit" | "alert" | "emerg")) = prepared.get("log_level") {
            return Some(format!("log_level = {level} hides errors"));
        }

        let log = self.error_logs.first()?;
        let files = Some(Vec::from_iter(log.ids()));
        if self.written == files || is_written(log, master) {
            self.written = files;
            return None;
        }
        let setting = prepared.get("proxy_error_log").unwrap_or("logs/error.log");
        Some(format!(
            "proxy_error_log = {setting} is not a readable file that Kong writes to"
        ))
    }
}

impl AccessLog {
    /// Adds the new lines to `counts`. Returns how many of them have a status that an upstream's failure may explain.
    fn count(&mut self, counts: &mut Counts) -> u64 {
        let Self { file, reader } = self;
        let mut gateway_errors = 0;
        read_chunks(file, |text| {
            gateway_errors += lines(text)
                .map(|line| reader.count(line, counts))
                .sum::<u64>()
        });
        gateway_errors
    }
}

impl LineReader {
    /// As [`AccessLog::count`], for one line.
    fn count(&self, line: &[u8], counts: &mut Counts) -> u64 {
        if self.is_shared && self.own.find(line).is_some() {
            return 0;
        }
        let answer = self.formats.read(line);
        counts.requests += u64::from(answer.is_some() || !self.is_shared);
        let Some(Answer {
            status,
            was_proxied,
            ..
        }) = answer
        else {
            return 0;
        };

        counts.add_answers(status[0], 1);
        counts.upstream_errors += u64::from(was_proxied == Some(true) && status[0] == b'5');
        u64::from(was_proxied != Some(true) && GATEWAY_ERRORS.contains(&status))
    }
}

pub(super) fn has_proxy(prepared: &KongEnv) -> bool {
    let is_off = |key| {
        prepared
            .get(key)
            .is_some_and(|listen| listen.trim() == "off")
    };
    prepared.role() != KongRole::ControlPlane
        && !(is_off("proxy_listen") && is_off("stream_listen"))
}

/// The file of a setting like `logs/access.log combined`. Kong's standard streams are not the agent's.
fn log_path(prefix: &Path, setting: &str, master: i32) -> PathBuf {
    match setting.split_whitespace().next().unwrap_or_default() {
        "/dev/stdout" => Stream::Output
            .copy()
            .unwrap_or_else(|| format!("/proc/{master}/fd/1").into()),
        "/dev/stderr" | "stderr" => Stream::Error
            .copy()
            .unwrap_or_else(|| format!("/proc/{master}/fd/2").into()),
        name => log_file::locate(prefix, name).unwrap_or_default(),
    }
}

/// Whether the log is readable and nginx has it open: a custom template may log elsewhere.
fn is_written(log: &LogFile, master: i32) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{master}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    let open: BTreeSet<_> = descriptors
        .filter_map(|descriptor| id(&descriptor.path()))
        .collect();
    // Without the right to see the master's files, the settings have to do.
    supervised::is_copy(log.path()) || log.ids().any(|id| open.is_empty() || open.contains(&id))
}

/// The whole lines of `text`. `split` would look at one byte at a time.
fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut begin = 0;
    memchr::memchr_iter(b'\n', text)
        .map(move |end| &text[std::mem::replace(&mut begin, end + 1)..end])
}

/// Passes the new text of a log to `take`; returns the number of bytes that were skipped.
fn read_chunks(log: &mut LogFile, mut take: impl FnMut(&[u8])) -> u64 {
    let skipped = log.skip(CHUNK * CHUNKS);
    (0..CHUNKS)
        .map(|_| log.read(CHUNK))
        .take_while(|text| !text.is_empty())
        .for_each(|text| take(&text));
    skipped
}

/// The Lua files of all plugins in a generation.
fn modules(generation: &Path) -> Vec<Module> {
    let list = |dir: &str| {
        fs::read_dir(generation.join(dir))
            .into_iter()
            .flatten()
            .flatten()
    };
    let mut modules = Vec::new();
    for plugin in
        list("kong/plugins").filter_map(|entry| PluginName::parse(entry.file_name().to_str()?).ok())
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
        modules.extend(files.into_iter().map(|path| Module {
            plugin: plugin.to_string(),
            path,
        }));
    }
    modules
}
