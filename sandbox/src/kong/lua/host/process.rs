//! The Rust functions that give the stand-in's Lua code its clock, log, timers and identity.
//!
//! The stand-in is kctl's imitation of Kong. Each function gets the Lua VM, the `host` (the Rust
//! state behind that VM), and its arguments from Lua. Log lines copy those of a real Kong.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use mlua::{Function, Lua, Result, Table, Value as LuaValue, Variadic};

use super::{HostModule, now};
use crate::kong::lua::coroutine::{CoroutineEnd, run_to_end};
use crate::kong::lua::host_state::VmPhase;
use crate::kong::{directives, log};

/// Limits for the seconds that Lua passes, so that they fit a `Duration`.
const MAX_SLEEP_SECS: f64 = 3600.0;
const MAX_TIMER_SECS: f64 = 31_536_000.0;

pub(super) fn register(module: &HostModule<'_>) -> Result<()> {
    register_clock(module)?;
    register_identity(module)?;

    // The command line has neither an error log nor nginx's shared dictionaries.
    let is_cli = module.host.phase.get() == VmPhase::Cli;
    module.define("log", move |_, _, (level, message): (String, String)| {
        if !is_cli {
            log::write(&level, &message);
        }
        Ok(())
    })?;
    let shared_dicts = if is_cli {
        Vec::new()
    } else {
        directives::shared_dicts(&module.host.conf)
    };
    module.table.set("shared_dicts", shared_dicts)?;

    module.define("uuid", |_, _, _: Variadic<LuaValue>| {
        Ok(uuid::Uuid::new_v4().to_string())
    })?;
    module.define("readable_by_workers", |_, _, path: String| {
        Ok(is_readable_by_workers(Path::new(&path)))
    })?;
    module.define("request_tail", |_, _, request: Table| {
        Ok(request_log_context(&request))
    })
}

fn register_clock(module: &HostModule<'_>) -> Result<()> {
    // nginx's clock has a resolution of milliseconds.
    module.define("now", |_, _, ()| Ok((now() * 1000.0).round() / 1000.0))?;
    // This blocks the process. Lua calls it only in phases that cannot yield.
    module.define("sleep", |_, _, seconds: f64| {
        std::thread::sleep(Duration::from_secs_f64(seconds.clamp(0.0, MAX_SLEEP_SECS)));
        Ok(())
    })?;
    module.define(
        "timer",
        |lua, host, (delay, repeat, callback): (f64, bool, Function)| {
            // Only workers have an event loop. Elsewhere the call succeeds, but nothing runs.
            if host.phase.get() == VmPhase::Worker {
                let delay = Duration::from_secs_f64(delay.clamp(0.0, MAX_TIMER_SECS));
                start_timer(lua.clone(), delay, repeat, callback);
            }
            // Lua's `ok, err`.
            Ok((true, LuaValue::Nil))
        },
    )
}

fn register_identity(module: &HostModule<'_>) -> Result<()> {
    module.define("pid", |_, _, ()| Ok(std::process::id()))?;
    module.define("worker_id", |_, host, ()| Ok(host.worker_id.get()))?;
    module.define("worker_count", |_, host, ()| Ok(host.worker_count.get()))?;
    module.define("exiting", |_, host, ()| Ok(host.exiting.get()))?;
    module.define("node_id", |_, host, ()| Ok(host.node_id.clone()))?;
    module.define("hostname", |_, _, ()| Ok(hostname()))?;
    module.define("prefix", |_, host, ()| {
        Ok(format!("{}/", host.conf.text("prefix")))
    })?;
    module.define("phase", |_, host, ()| {
        Ok(match host.phase.get() {
            // Kong's command line runs inside an nginx timer.
            VmPhase::Cli => "timer",
            VmPhase::Init => "init",
            // During a request or a timer, the Lua side knows the phase and does not ask.
            VmPhase::Worker => "init_worker",
        })
    })
}

/// What nginx appends to a log line about a request.
pub fn request_log_context(request: &Table) -> String {
    let get = |key: &str| request.get::<String>(key).unwrap_or_default();
    let uri = match get("query").as_str() {
        "" => get("path"),
        query => format!("{}?{query}", get("path")),
    };
    let referrer = request
        .get::<Table>("headers")
        .and_then(|headers| headers.get::<String>("referer"));
    let referrer = referrer
        .map(|value| format!(", referrer: \"{value}\""))
        .unwrap_or_default();
    format!(
        ", client: {}, server: kong, request: \"{} {} HTTP/1.1\", host: \"{}\"{referrer}, \
         request_id: \"{}\"",
        get("client_ip"),
        get("method"),
        uri,
        get("authority"),
        get("request_id")
    )
}

/// Whether a worker of a real Kong could open a file.
///
/// A master that runs as root starts its workers as `nobody`. The stand-in's workers keep root's
/// rights, so in that case this checks the permissions for other users instead of opening the file.
fn is_readable_by_workers(path: &Path) -> bool {
    const OTHERS_READ: u32 = 0o004;
    if !rustix::process::geteuid().is_root() {
        return std::fs::File::open(path).is_ok();
    }
    let temp_dir = std::env::temp_dir();
    let mut parents = path.ancestors().skip(1);
    has_mode_bit(path, OTHERS_READ) && parents.all(|dir| can_others_enter(dir, &temp_dir))
}

fn can_others_enter(dir: &Path, temp_dir: &Path) -> bool {
    const OTHERS_SEARCH: u32 = 0o001;
    // The last ancestor of a relative path is empty, and names no directory to check.
    if dir.as_os_str().is_empty() {
        return true;
    }
    // Tests keep their files in a private directory such as `/tmp/.tmpAb12`, which counts as open.
    if dir.parent() == Some(temp_dir) {
        return true;
    }
    has_mode_bit(dir, OTHERS_SEARCH)
}

fn has_mode_bit(path: &Path, bit: u32) -> bool {
    std::fs::metadata(path).is_ok_and(|meta| meta.permissions().mode() & bit != 0)
}

/// The machine's name, as `GET /` and `kong.node.get_hostname` show it.
pub fn hostname() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// The log message for a timer that threw. Kong 3 runs timers in a library that logs no stack.
fn timer_error(error: &str) -> String {
    let error = error.trim_prefix("runtime error: ");
    if !crate::kong::version::is_at_least(3, 0, 0) {
        return format!("lua entry thread aborted: runtime error: {error}");
    }
    let message = error.split("\nstack traceback:").next().unwrap_or_default();
    format!(
        "[lua] job.lua:290: execute(): [timer-ng] failed to run timer counter=1:meta=debug off: \
         {message}"
    )
}

fn start_timer(lua: Lua, delay: Duration, repeat: bool, callback: Function) {
    tokio::task::spawn_local(async move {
        loop {
            tokio::time::sleep(delay).await;
            let Ok(thread) = lua.create_thread(callback.clone()) else {
                return;
            };
            // A timer's first argument says whether it fires early because the worker exits.
            let is_premature = false;
            if let CoroutineEnd::Failed(error) = run_to_end(&thread, is_premature).await {
                // `*7` imitates the connection number in nginx's log lines.
                log::write(
                    "error",
                    &format!("*7 {}, context: ngx.timer", timer_error(&error)),
                );
            }
            if !repeat {
                return;
            }
        }
    });
}
