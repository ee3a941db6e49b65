//! Runs a job whose plugins are incomplete or do not load.
//!
//! A job keeps the plugins that it started with. A job that retries `kong start`, as `wait-for-db` in Kong's chart does, would
//! fail forever, even after the members have returned or the plugin was replaced. So `run` ends it, and its next start asks the
//! members again.

use std::process::Command;
use std::time::{Duration, Instant};

use kctl_shared::fault::Fault;
use rustix::process::{Signal, WaitOptions};

use super::directory::Directory;
use super::failed_start::Stderr;
use super::kong_settings::KongSettings;
use super::signals::Signals;
use super::{output, supervisor};
use crate::config::Config;
use crate::gateway::kong::{Kong, Limits, LoadVerdict};
use crate::gateway::logs::subject::subject;
use crate::gateway::process::start_environment;
use crate::gateway::process::supervised::Stream;
use crate::gateway::{WantedPlugins, process};

const TICK: Duration = Duration::from_millis(500);
/// A message about a plugin that comes this long after the first one is from another attempt.
const ATTEMPT: Duration = Duration::from_secs(2);

/// Returns the exit code of the command.
///
/// # Errors
/// As [`supervisor::spawn`].
pub async fn run(
    command: Command,
    directory: &Directory,
    mut signals: Signals,
) -> Result<i32, Fault> {
    let (job, stderr) = supervisor::spawn(command, directory, &[Stream::Error])?;
    let stderr_copy = &directory.copy_of(Stream::Error);
    let mut mentions = 0;
    let mut first_mention = None;
    let code = 'running: loop {
        // Both arms are cancel-safe.
        tokio::select! {
            signal = signals.next() => if signal != Signal::CHILD {
                process::signal(job.as_raw_pid(), signal);
            },
            () = tokio::time::sleep(TICK) => {}
        }
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if pid == job {
                break 'running supervisor::exit_code(status);
            }
        }

        let before = std::mem::replace(&mut mentions, Stderr::read(stderr_copy).complaints());
        if mentions > before && first_mention.get_or_insert_with(Instant::now).elapsed() > ATTEMPT {
            tracing::warn!(
                "ending the command, because it retries a Kong that lacks a plugin or cannot load one"
            );
            supervisor::descendants().for_each(|pid| process::signal(pid, Signal::TERM));
        }
    };

    output::flush(&stderr).await;
    Ok(code)
}

/// Whether Kong's parser fails with these plugins. Only then is the job watched; any other replaces `run`.
pub async fn may_not_load(
    config: &Config,
    settings: &KongSettings,
    plugins: &WantedPlugins,
) -> bool {
    let Some(located) = config.kong().ok().filter(|_| !plugins.listed.is_empty()) else {
        return false;
    };
    let mut own = start_environment::own();
    own.retain(|name, _| !settings.moved().contains(name));
    match Kong::beside(located, Limits::default())
        .test_load(plugins, &own)
        .await
    {
        LoadVerdict::Loads => false,
        LoadVerdict::Rejected(failure) | LoadVerdict::Untested(failure) => {
            subject(&failure.message).is_some()
        }
    }
}
