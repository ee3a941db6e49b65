//! Reads from Kong's error log what happened when it last loaded a configuration, or failed to.

use std::path::PathBuf;

use kctl_kong::logs::entry::{self, ErrorLogEntry, LogLevel};
use kctl_kong::logs::error_log::{self, LoggedError};
use kctl_kong::phrases;
use kctl_kong::secrets::{mask, mask_worker_error};

use super::facts::LogMessages;

/// Bytes to read from the end of each file, where the newest entries are.
pub(super) const TAIL_BYTES: u64 = 4 << 20;

/// Merges the messages of all log files. For each kind of message, the first file with one wins.
pub fn read(paths: &[PathBuf]) -> LogMessages {
    let mut merged = LogMessages::default();
    for path in paths {
        let (text, _age) = error_log::tail(path, TAIL_BYTES);
        let messages = parse(&text);
        merged.reload_error = merged.reload_error.or(messages.reload_error);
        merged.emergency = merged.emergency.or(messages.emergency);
        merged.worker_init = merged.worker_init.or(messages.worker_init);
        merged.stale_iterator = merged.stale_iterator.or(messages.stale_iterator);
        merged.runtime = merged.runtime.or(messages.runtime);
    }
    merged
}

/// Tells which process wrote an entry. Only a log at the level `notice` shows the role of a pid. In
/// any other log, each process may have any role.
struct Writers {
    has_notices: bool,
    /// The master, which is known once it has begun a reload.
    reloading_pid: Option<i32>,
    /// Empty if the log does not name them.
    newest_workers: Vec<i32>,
}

impl Writers {
    /// False for a `kong` command that tests a configuration, and writes to the same file.
    fn may_be_master(&self, pid: i32) -> bool {
        !self.has_notices || self.reloading_pid == Some(pid)
    }

    /// False for a worker of an earlier configuration, which logs its errors until it ends.
    fn may_be_current_worker(&self, pid: i32) -> bool {
        self.newest_workers.is_empty() || self.newest_workers.contains(&pid)
    }
}

/// Reads the log in order; each successful load discards the messages before it.
fn parse(text: &str) -> LogMessages {
    let entries = entry::entries(text);
    let mut writers = Writers {
        has_notices: entries.iter().any(|entry| entry.level == LogLevel::Notice),
        reloading_pid: None,
        newest_workers: newest_workers(&entries),
    };

    let mut messages = LogMessages::default();
    for entry in &entries {
        if error_log::starts_workers(entry) {
            messages = LogMessages::default();
        } else if entry.process_message() == Some(phrases::RELOAD_BEGINS) {
            // A reload begins, so the errors of the previous attempt are out of date.
            messages.reload_error = None;
            messages.emergency = None;
            writers.reloading_pid = Some(entry.pid);
        } else {
            record_entry(&mut messages, entry, &writers);
        }
    }
    messages
}

/// Stores the error in `entry`, if it has one that is about the current configuration.
fn record_entry(messages: &mut LogMessages, entry: &ErrorLogEntry<'_>, writers: &Writers) {
    let may_be_current_worker = writers.may_be_current_worker(entry.pid);
    if may_be_current_worker && let Some(why) = error_log::parse_iterator_failure(entry) {
        // Kong could not rebuild its plugins iterator, and so ignores changed configurations.
        messages.stale_iterator = Some(mask(&why));
        return;
    }
    let Some(error) = error_log::classify_error(entry) else {
        return;
    };
    let is_relevant = match error {
        // The master has discarded a new configuration.
        LoggedError::InitFailed(_) => true,
        LoggedError::Emergency(_) => writers.may_be_master(entry.pid),
        // `Unsafe` says that a worker answers requests although its initialisation has failed.
        LoggedError::WorkerInit(_) | LoggedError::Unsafe(_) | LoggedError::Runtime(_) => {
            may_be_current_worker
        }
    };
    if is_relevant {
        record_error(messages, error);
    }
}

/// Stores `error`. Of the workers' initialisation errors the first is kept. Of any other kind the
/// latest is, unless it only follows from an earlier one.
fn record_error(messages: &mut LogMessages, error: LoggedError) {
    match error {
        LoggedError::InitFailed(text) => messages.reload_error = Some(mask(&text)),
        // nginx logs this after retrying a bind. The earlier message names the address.
        LoggedError::Emergency(text) if text.contains(phrases::GAVE_UP_BINDING) => {
            messages.emergency.get_or_insert(mask(&text));
        }
        LoggedError::Emergency(text) => messages.emergency = Some(mask(&text)),
        LoggedError::WorkerInit(text) | LoggedError::Unsafe(text) => {
            messages.worker_init.get_or_insert(mask_worker_error(&text));
        }
        // Lua logs this for a module that has failed before, without the cause.
        LoggedError::Runtime(text) if text.contains(phrases::MODULE_FAILED_BEFORE) => {}
        LoggedError::Runtime(text) => messages.runtime = Some(mask(&text)),
    }
}

/// The processes of the last configuration that was loaded. Only the log level `notice` names them.
fn newest_workers(entries: &[ErrorLogEntry<'_>]) -> Vec<i32> {
    // If the log shows no load, the range below is empty.
    let last_load = entries
        .iter()
        .rposition(error_log::starts_workers)
        .unwrap_or(entries.len());
    entries[last_load..]
        .iter()
        .filter_map(started_pid)
        .collect()
}

/// Parses `start worker process 7`, and the same about the privileged agent.
fn started_pid(entry: &ErrorLogEntry<'_>) -> Option<i32> {
    let (_, pid) = entry
        .process_message()?
        .strip_prefix("start ")?
        .split_once(" process ")?;
    pid.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STARTED: &str = "2026/11/21 00:31:50 [notice] 1#0: start worker processes\n\
        2026/11/21 00:31:50 [notice] 1#0: start worker process 2\n";
    const HUP: &str = "2026/11/21 00:31:53 [notice] 1#0: signal 1 (SIGHUP) received from 7, \
         reconfiguring\n\
         2026/11/21 00:31:53 [notice] 1#0: reconfiguring\n";
    const REFUSED: &str = "2026/11/21 00:31:53 [error] 1#0: init_by_lua error: \
         /k/kong/init.lua:743: error building initial plugins: x plugin is in use but not \
         enabled\n\
         stack traceback:\n\
         \t[C]: in function 'error'\n";
    const STALE: &str = "2026/11/21 00:31:59 [error] 2#0: *5 [lua] handler.lua:1034: could not \
         rebuild plugins iterator via timer: x plugin is in use but not enabled, context: \
         ngx.timer\n";

    #[test]
    fn messages_before_the_last_successful_load_are_ignored() {
        let refused =
            Some("error building initial plugins: x plugin is in use but not enabled".to_owned());
        assert_eq!(
            parse(&format!("{STARTED}{HUP}{REFUSED}")).reload_error,
            refused
        );
        assert_eq!(
            parse(&format!("{HUP}{REFUSED}{HUP}{STARTED}")),
            LogMessages::default()
        );

        // An emergency counts only if the reloading master has logged it.
        let emerg = "2026/11/21 00:31:54 [emerg] 1#0: bind() to 127.0.0.1:80 failed\n";
        assert!(parse(&format!("{STARTED}{HUP}{emerg}")).emergency.is_some());
        assert!(
            parse(&format!("{STARTED}{HUP}{}", emerg.replace(" 1#0", " 9#0")))
                .emergency
                .is_none()
        );

        // A rejected reload keeps earlier messages, and a successful one clears them.
        let messages = parse(&format!("{STARTED}{STALE}{HUP}{REFUSED}"));
        assert_eq!(
            messages.stale_iterator.as_deref(),
            Some("x plugin is in use but not enabled")
        );
        assert_eq!(messages.reload_error, refused);
        assert_eq!(
            parse(&format!("{STARTED}{STALE}{HUP}{STARTED}")),
            LogMessages::default()
        );
    }

    #[test]
    fn a_client_neither_adds_nor_clears_a_message() {
        let log = format!("{STARTED}{HUP}{REFUSED}");
        for sent in [STARTED, HUP, REFUSED, STALE]
            .into_iter()
            .flat_map(str::lines)
        {
            let request = format!(
                "2026/11/21 00:32:00 [warn] 2#0: *9 buffered, client: ::1, referrer: \"{sent}\"\n"
            );
            assert_eq!(parse(&format!("{log}{request}")), parse(&log), "{sent}");
        }
    }

    #[test]
    fn errors_of_replaced_workers_are_ignored() {
        let failed = "2026/11/21 00:31:59 [crit] 2#0: *1 [lua] init.lua:987: init_worker(): \
             worker initialization error: boom\n";
        assert!(parse(&format!("{STARTED}{failed}")).worker_init.is_some());
        assert!(
            parse(failed).worker_init.is_some(),
            "the log does not name the workers"
        );

        let others = STARTED.replace("process 2", "process 3");
        assert_eq!(
            parse(&format!("{STARTED}{HUP}{others}{failed}{STALE}")),
            LogMessages::default()
        );
    }
}
