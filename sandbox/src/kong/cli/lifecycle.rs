//! The commands that start and end the nginx master: `kong start`, `stop`, `quit` and `restart`.

use std::io::{Read, Seek};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::args::Args;
use super::{Outcome, PrintedLines, commands, loading};
use crate::kong::conf::EffectiveConf;
use crate::kong::db::{DatastoreHandle, UNREACHABLE};
use crate::kong::nginx::{self, signaller};
use crate::kong::{enterprise, lua, prefix};

/// Pause between two checks whether the master has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long `stop` waits for the master to end.
const STOP_WAIT: Duration = Duration::from_millis(500);
/// How long `restart` waits for the old master.
pub const RESTART_WAIT: Duration = Duration::from_secs(5);
/// How long `quit` waits without `--timeout`.
const QUIT_TIMEOUT_SECS: f64 = 10.0;
/// Upper limits of `--wait` and `--timeout`, so that the values fit a `Duration`.
const MAX_WAIT_SECS: f64 = 3600.0;
const MAX_TIMEOUT_SECS: f64 = 86_400.0;

/// `kong start`.
pub fn start(args: &Args, output: &mut PrintedLines) -> Outcome {
    let conf = loading::conf(args)?;
    start_with(&conf, args, output)
}

fn start_with(conf: &EffectiveConf, args: &Args, output: &mut PrintedLines) -> Outcome {
    let prefix = conf.prefix();
    if prefix::running_master(&prefix).is_some() {
        return Err(format!("Kong is already running in {}", prefix.display()).into());
    }
    commands::create_prefix(conf, output)?;
    prefix::prepare(conf, args.template.as_deref())?;
    if DatastoreHandle::new(conf).is_database_down() {
        return Err(UNREACHABLE.into());
    }
    enterprise::check_licence(conf)?;
    let yaml_file = None;
    launch(conf, &prefix, yaml_file)?;
    output.print("Kong started");
    Ok(())
}

/// Starts nginx. In daemon mode, this returns once the master runs. `yaml_file` is the file that
/// the master of a Kong before 0.9 reads.
pub fn launch(conf: &EffectiveConf, prefix: &Path, yaml_file: Option<&Path>) -> Result<(), String> {
    let mut command = nginx::command(prefix);
    if let Some(file) = yaml_file {
        command.env("KONG_CONF", file);
    }
    if conf.text("nginx_main_daemon") != "on" {
        // In the foreground the command becomes nginx, so that a supervisor's signals reach the
        // master. `exec` returns only if it fails.
        return Err(format!("could not start nginx: {}", command.exec()));
    }
    start_daemon(command)
}

/// Runs nginx until it has detached. If it fails, the error has the text of its stderr.
fn start_daemon(mut command: Command) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("could not start nginx: {error}");
    // The daemon keeps its stderr open, so reading a pipe to its end would block.
    let mut errors = tempfile::tempfile().map_err(failed)?;
    let sink = errors.try_clone().map_err(failed)?;
    let status = command
        .stdout(Stdio::null())
        .stderr(sink)
        .status()
        .map_err(failed)?;
    if status.success() {
        return Ok(());
    }
    let mut text = String::new();
    errors
        .rewind()
        .and_then(|()| errors.read_to_string(&mut text))
        .map_err(failed)?;
    // A real Kong's error begins with this position in its code.
    Err(format!("{}/kong/cmd/start.lua:99: {text}", lua::KONG_LUA))
}

/// `kong stop`: sends TERM, and reports success whether or not the master exits.
///
/// The real command is so slow that the master is gone when it returns. This imitation waits
/// briefly instead, so that a `kong start` right after it does not find the old master.
pub fn stop(args: &Args, output: &mut PrintedLines) -> Outcome {
    let prefix = loading::prefix(args)?;
    signal_master(&prefix, Signal::TERM)?;
    wait_for_exit(&prefix, STOP_WAIT);
    output.print("Kong stopped");
    Ok(())
}

fn signal_master(prefix: &Path, signal: Signal) -> Result<(), String> {
    if !prefix.exists() {
        return Err(format!("no such prefix: {}", prefix.display()));
    }
    if !signaller::send(prefix, signal) {
        return Err(format!("nginx not running in prefix: {}", prefix.display()));
    }
    Ok(())
}

/// `kong quit`: serves on for `--wait` seconds, and then gives open requests `--timeout` seconds.
pub fn quit(args: &Args, output: &mut PrintedLines) -> Outcome {
    let prefix = loading::prefix(args)?;
    if let Some(wait) = args.wait
        && prefix::running_master(&prefix).is_some()
    {
        sleep(Duration::from_secs_f64(wait.clamp(0.0, MAX_WAIT_SECS)));
    }
    signal_master(&prefix, Signal::QUIT)?;
    let timeout_secs = args.timeout.unwrap_or(QUIT_TIMEOUT_SECS);
    let timeout = Duration::from_secs_f64(timeout_secs.clamp(0.0, MAX_TIMEOUT_SECS));
    if wait_for_exit(&prefix, timeout) {
        output.print("Kong stopped (gracefully)");
        return Ok(());
    }
    signal_master(&prefix, Signal::TERM)?;
    output.print("Timeout, Kong stopped forcefully");
    Ok(())
}

/// Waits for the master to exit. Returns `false` if it still runs after `limit`.
pub fn wait_for_exit(prefix: &Path, limit: Duration) -> bool {
    let deadline = Instant::now() + limit;
    while prefix::running_master(prefix).is_some() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL.min(deadline.saturating_duration_since(Instant::now())));
    }
    true
}

/// `kong restart`: stop if it runs, then start; a start that fails leaves nothing running.
pub fn restart(args: &Args, output: &mut PrintedLines) -> Outcome {
    let conf = loading::conf(args)?;
    let prefix = conf.prefix();
    if signal_master(&prefix, Signal::TERM).is_ok() {
        output.print("Kong stopped");
        wait_for_exit(&prefix, RESTART_WAIT);
    }
    start_with(&conf, args, output)
}
