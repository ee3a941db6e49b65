//! Reads from Kong's error log what happened when it last loaded a configuration, or failed to.

use std::path::PathBuf;

use kctl_node_agent::gateway::logs::entry::{self, Entry, Level};
use kctl_node_agent::gateway::logs::error_log::{self, LoggedError};

use super::facts::LogMessages;

/// Bytes to read from the end of each file, where the newest entries are.
pub(super) const TAIL: u64 = 4 << 20;

/// Merges the messages of all log files.
pub fn read(paths: &[PathBuf]) -> LogMessages {
    let mut all = LogMessages::default();
    for words in paths.iter().map(|path| of(&error_log::tail(path, TAIL).0)) {
        all.refused = all.refused.or(words.refused);
        all.emergency = all.emergency.or(words.emergency);
        all.worker_init = all.worker_init.or(words.worker_init);
        all.stale = all.stale.or(words.stale);
        all.runtime = all.runtime.or(words.runtime);
    }
    all
}

/// Reads the log in order; each successful load discards the messages before it.
fn of(text: &str) -> LogMessages {
    let mut said = LogMessages::default();
    let entries = entry::entries(text);
    // `kong` commands that test a configuration write to the same file. Only messages of the master are about a reload.
    let mut reloading = None;
    let told = entries.iter().any(|entry| entry.level == Level::Notice);
    // Workers of an earlier configuration log its errors until they end.
    let workers = newest_workers(&entries);

    for entry in &entries {
        let is_of_old_worker = !workers.is_empty() && !workers.contains(&entry.pid);

        if error_log::starts_workers(entry) {
            said = LogMessages::default();
        } else if entry.of_process() == Some("reconfiguring") {
            (said.refused, said.emergency) = (None, None);
            reloading = Some(entry.pid);
        } else if !is_of_old_worker && let Some(why) = error_log::stale_iterator(entry) {
            said.stale = Some(why);
        } else {
            match error_log::finding(entry) {
                Some(LoggedError::InitFailed(words)) => said.refused = Some(words),
                Some(LoggedError::Emergency(_)) if told && Some(entry.pid) != reloading => {}
                // nginx retries the bind several times; keep the first message.
                Some(LoggedError::Emergency(words)) if words.contains("still could not bind") => {
                    said.emergency.get_or_insert(words);
                }
                Some(LoggedError::Emergency(words)) => said.emergency = Some(words),
                Some(_) if is_of_old_worker => {}
                Some(LoggedError::WorkerInit(words) | LoggedError::Unsafe(words)) => {
                    said.worker_init.get_or_insert(words);
                }
                Some(LoggedError::Runtime(words)) if !words.contains("loop or previous error") => {
                    said.runtime = Some(words);
                }
                Some(LoggedError::Runtime(_)) | None => {}
            }
        }
    }
    said
}

/// The processes of the last configuration that was loaded. Only the log level `notice` names them.
fn newest_workers(entries: &[Entry<'_>]) -> Vec<i32> {
    let loaded = entries
        .iter()
        .rposition(error_log::starts_workers)
        .unwrap_or(entries.len());
    // `start worker process 7`, and the same about the privileged agent.
    let started = |entry: &Entry<'_>| {
        entry
            .of_process()?
            .strip_prefix("start ")?
            .split_once(" process ")?
            .1
            .parse()
            .ok()
    };
    entries[loaded..].iter().filter_map(started).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STARTED: &str = "2026/11/21 00:31:50 [notice] 1#0: start worker processes\n\
        2026/11/21 00:31:50 [notice] 1#0: start worker process 2\n";
    const HUP: &str = "2026/11/21 00:31:53 [notice] 1#0: signal 1 (SIGHUP) received from 7, reconfiguring\n\
        2026/11/21 00:31:53 [notice] 1#0: reconfiguring\n";
    const REFUSED: &str = "2026/11/21 00:31:53 [error] 1#0: init_by_lua error: /k/kong/init.lua:743: error building initial plugins: x \
        plugin is in use but not enabled\nstack traceback:\n\t[C]: in function 'error'\n";
    const STALE: &str = "2026/11/21 00:31:59 [error] 2#0: *5 [lua] handler.lua:1034: could not rebuild plugins iterator via timer: x plugin \
        is in use but not enabled, context: ngx.timer\n";

    #[test]
    fn messages_before_the_last_successful_load_are_ignored() {
        let refused =
            Some("error building initial plugins: x plugin is in use but not enabled".to_owned());
        assert_eq!(of(&format!("{STARTED}{HUP}{REFUSED}")).refused, refused);
        assert_eq!(
            of(&format!("{HUP}{REFUSED}{HUP}{STARTED}")),
            LogMessages::default()
        );
        let emerg = "2026/11/21 00:31:54 [emerg] 1#0: bind() to 127.0.0.1:80 failed\n";
        assert!(of(&format!("{STARTED}{HUP}{emerg}")).emergency.is_some());
        assert!(
            of(&format!("{STARTED}{HUP}{}", emerg.replace(" 1#0", " 9#0")))
                .emergency
                .is_none()
        );
        let words = of(&format!("{STARTED}{STALE}{HUP}{REFUSED}"));
        assert_eq!(
            words.stale.as_deref(),
            Some("x plugin is in use but not enabled")
        );
        assert_eq!(words.refused, refused);
        assert_eq!(
            of(&format!("{STARTED}{STALE}{HUP}{STARTED}")),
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
            assert_eq!(of(&format!("{log}{request}")), of(&log), "{sent}");
        }
    }

    #[test]
    fn errors_of_replaced_workers_are_ignored() {
        let failed = "2026/11/21 00:31:59 [crit] 2#0: *1 [lua] init.lua:987: init_worker(): worker initialization error: boom\n";
        assert!(of(&format!("{STARTED}{failed}")).worker_init.is_some());
        assert!(
            of(failed).worker_init.is_some(),
            "the log does not name the workers"
        );

        let others = STARTED.replace("process 2", "process 3");
        assert_eq!(
            of(&format!("{STARTED}{HUP}{others}{failed}{STALE}")),
            LogMessages::default()
        );
    }
}
