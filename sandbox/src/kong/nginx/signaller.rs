//! Signals from the command line to a running master, as with `nginx -s reload`.

use std::path::Path;

use rustix::process::{Signal, kill_process};

use crate::kong::conf::EffectiveConf;
use crate::kong::{log, prefix};

/// Sends a signal to the master of a prefix. False when none runs there.
pub fn send(prefix: &Path, signal: Signal) -> bool {
    prefix::running_master(prefix).is_some_and(|pid| kill_process(pid, signal).is_ok())
}

/// Asks the master to reconfigure itself, with the line nginx leaves in the log.
pub fn reload(conf: &EffectiveConf) -> bool {
    let prefix = conf.prefix();
    let log_path = log::path(&prefix, conf.text("proxy_error_log"));
    if log::open(&log_path, conf.text("log_level")).is_ok() {
        log::write("notice", "signal process started");
    }
    send(&prefix, Signal::HUP)
}
