//! Watches a job whose plugins are incomplete or do not load. A job is a container's command that
//! does not run Kong in the foreground.
//!
//! A job keeps the plugins that it started with. A job that retries `kong start`, as `wait-for-db`
//! in Kong's chart does, would fail forever, even after the members have returned or the plugin was
//! replaced. So the container's first process ends it, and its next start asks the members again.

use std::process::Command;
use std::time::{Duration, Instant};

use kctl_kong::logs::subject::find_plugin_name;
use kctl_kong::process::supervised::Stream;
use kctl_kong::process::{self, start_environment};
use kctl_kong_adapter::{Kong, Limits, LoadVerdict};
use kctl_protocol::fault::Fault;
use kctl_reconcile::wanted::WantedPlugins;
use rustix::process::{Pid, Signal, WaitOptions};

use super::directory::ContainerDirectory;
use super::failed_start::Stderr;
use super::kong_settings::KongSettings;
use super::signals::Signals;
use super::{output, supervisor};
use crate::config::NodeAgentConfig;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A message about a plugin that comes this long after the first one is from another attempt.
const ATTEMPT_DURATION: Duration = Duration::from_secs(2);

/// Runs the job and forwards signals to it. Ends it if it retries a Kong that fails because of a
/// plugin. Returns its exit code.
///
/// # Errors
/// As [`supervisor::spawn`].
pub(crate) async fn run(
    command: Command,
    directory: &ContainerDirectory,
    mut signals: Signals,
) -> Result<i32, Fault> {
    let (job, output_threads) = supervisor::spawn(command, directory, &[Stream::Error])?;
    let stderr_copy = &directory.copy_of(Stream::Error);
    let mut errors = PluginErrors::default();
    let code = loop {
        // Both arms are cancel-safe.
        tokio::select! {
            signal = signals.next() => if signal != Signal::CHILD {
                process::signal(job.as_raw_pid(), signal);
            },
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        if let Some(code) = reap_children(job) {
            break code;
        }

        // The loop goes on after the signal, until the job has exited.
        if errors.detect_retry(&Stderr::read(stderr_copy)) {
            tracing::warn!(
                "ending the command, because it retries a Kong that lacks a plugin or cannot \
                 load one"
            );
            supervisor::descendants().for_each(|pid| process::signal(pid, Signal::TERM));
        }
    };

    output::flush(&output_threads).await;
    Ok(code)
}

/// Reaps the children that have ended, including adopted orphans. Returns the exit code of `job` if
/// it is one of them.
fn reap_children(job: Pid) -> Option<i32> {
    while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
        if pid == job {
            return Some(supervisor::exit_code(status));
        }
    }
    None
}

/// The errors about plugins that the job has printed so far.
#[derive(Default)]
struct PluginErrors {
    count: usize,
    first_seen_at: Option<Instant>,
}

impl PluginErrors {
    /// Counts the errors again. New ones, long after the first, show that the job retries.
    fn detect_retry(&mut self, stderr: &Stderr) -> bool {
        let previous_count = self.count;
        self.count = stderr.count_plugin_errors();
        if self.count <= previous_count {
            return false;
        }
        let first_seen_at = self.first_seen_at.get_or_insert_with(Instant::now);
        first_seen_at.elapsed() > ATTEMPT_DURATION
    }
}

/// Tests whether Kong fails to load `plugins`, with an error that names a plugin. The caller asks
/// before it starts a job that has all its plugins, and uses [`run`] only if so.
pub(crate) async fn fails_to_load(
    config: &NodeAgentConfig,
    settings: &KongSettings,
    plugins: &WantedPlugins,
) -> bool {
    let Ok(kong_config) = config.kong() else {
        return false;
    };
    if plugins.listed.is_empty() {
        return false;
    }

    let mut environment = start_environment::own();
    // Drop the `KONG_…` variables whose values kctl has moved into its copy of kong.conf. They
    // would override the list of plugins there.
    environment.retain(|name, _| !settings.moved_variables().contains(name));
    match Kong::without_cleanup(kong_config, Limits::default())
        .test_load(plugins, &environment)
        .await
    {
        LoadVerdict::Loads => false,
        LoadVerdict::Rejected(failure) | LoadVerdict::Untested(failure) => {
            find_plugin_name(&failure.message).is_some()
        }
    }
}
