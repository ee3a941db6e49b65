//! Follows Kong's error logs, for Lua errors, crashes of workers, and failures of upstreams.

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::log_file::{FileId, LogFile};
use kctl_kong::logs::uncaught::{self, Module, RawError};
use kctl_kong::logs::{entry, error_log};
use kctl_protocol::routes::RouteKey;
use kctl_reconcile::gateway::Crash;
use kctl_reconcile::traffic::responses::upstream_failures::FailureCounts;

use crate::traffic::log_files::read_chunks;

/// One sample keeps at most this many of the lines that plugins logged themselves.
const MAX_PLUGIN_LINES: usize = 32;

#[derive(Debug, Default)]
pub(super) struct ErrorLogs {
    /// The log of the HTTP proxy comes first, before that of the stream proxy.
    pub files: Vec<LogFile>,
    /// The Lua files of kctl's plugins, to attribute errors to them.
    pub modules: Vec<Module>,
    /// The inodes of `proxy_error_log` when the master was last found to write to it. That check is
    /// repeated only if they change, as after a rotation.
    pub verified_files: Option<Vec<FileId>>,
}

/// What is new in the logs.
#[derive(Default)]
pub(super) struct Entries {
    pub uncaught: Vec<RawError>,
    /// What plugins have logged themselves.
    pub logged: Vec<RawError>,
    pub crashes: Vec<Crash>,
    pub upstream_failures: FailureCounts,
    /// The agent cannot see the errors of plugins at all.
    pub is_unreadable: bool,
    /// Why entries may be missing.
    pub problem: Option<String>,
}

impl ErrorLogs {
    /// Reads the entries since the last call. `master` is the pid of nginx's master.
    pub fn read(
        &mut self,
        prepared: &KongEnv,
        master: i32,
        mut find_route: impl FnMut(&entry::ErrorLogEntry<'_>) -> Option<RouteKey>,
    ) -> Entries {
        let version = prepared.dialect.version;
        let mut found = Entries::default();
        let mut skipped_bytes = 0;
        for log in &mut self.files {
            skipped_bytes += read_chunks(log, &mut Vec::new(), |text| {
                for entry in &entry::entries(&entry::decode(text)) {
                    if error_log::blames_upstream(entry) {
                        let route = find_route(entry);
                        *found.upstream_failures.entry(route).or_default() += 1;
                    } else if let Some(error) = uncaught::parse(entry, version, &self.modules) {
                        found.uncaught.push(error);
                    } else {
                        found.crashes.extend(error_log::parse_crash(entry, master));
                        if found.logged.len() < MAX_PLUGIN_LINES {
                            found.logged.extend(uncaught::parse_plugin_log(entry));
                        }
                    }
                }
            });
        }

        if let Some(problem) = self.check_readable(prepared, master) {
            found.is_unreadable = true;
            found.problem = Some(problem);
        } else if self.files.iter().any(LogFile::is_disk_full) {
            found.problem = Some("its disk is full".to_owned());
        } else if skipped_bytes > 0 {
            found.problem = Some("it grows too fast to read all of it".to_owned());
        }
        found
    }

    /// Explains why the agent cannot see the errors of plugins at all; `None` if it can.
    fn check_readable(&mut self, prepared: &KongEnv, master: i32) -> Option<String> {
        if let Some(level @ ("crit" | "alert" | "emerg")) = prepared.get("log_level") {
            return Some(format!("log_level = {level} hides errors"));
        }
        let proxy_log = self.files.first()?;
        let files = Vec::from_iter(proxy_log.ids());
        if self.verified_files.as_ref() == Some(&files) || proxy_log.is_written_by(master) {
            self.verified_files = Some(files);
            return None;
        }
        let setting = prepared.get("proxy_error_log").unwrap_or("logs/error.log");
        Some(format!(
            "proxy_error_log = {setting} is not a readable file that Kong writes to"
        ))
    }
}
