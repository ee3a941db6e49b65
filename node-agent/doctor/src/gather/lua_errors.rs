//! Collects the uncaught Lua errors that Kong's serving workers logged in the last minute, and the
//! crashes of that time.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kctl_kong::conf::kong_env::KongEnv;
use kctl_kong::logs::error_log;
use kctl_kong::logs::uncaught::{self, Module};
use kctl_kong::process::ProcessTree;
use kctl_reconcile::gateway::Crash;

use crate::facts::RecentLuaErrors;
use crate::log;

/// Counts the errors of each plugin, and keeps the latest one. `env` has the settings of the last
/// `kong prepare`, and `tree` has Kong's processes.
pub fn read(
    logs: &[PathBuf],
    env: &KongEnv,
    tree: &ProcessTree,
) -> BTreeMap<String, RecentLuaErrors> {
    // Lua cuts off the start of a long path in an error. The parser finds the plugin by matching
    // the rest against each handler's full path.
    let handler = |plugin: String| Module {
        path: format!("kong/plugins/{plugin}/handler.lua"),
        plugin,
    };
    let handlers: Vec<_> = env
        .plugins()
        .unwrap_or_default()
        .into_iter()
        .map(handler)
        .collect();

    let reading = kctl_kong::secrets::last_reading();
    let mut errors_by_plugin = BTreeMap::<String, RecentLuaErrors>::new();
    for path in logs {
        let (text, time_since_write) = error_log::tail(path, log::TAIL_BYTES);
        let errors = error_log::recent_entries(&text, time_since_write)
            .filter_map(|entry| uncaught::parse(&entry, env.dialect.version, &handlers))
            // The message may quote secrets, or parts of the request.
            .map(|raw_error| raw_error.mask(reading.as_ref()))
            // Workers from before a reload run old code, so their errors do not count.
            .filter(|error| tree.serving().any(|worker| worker.pid == error.pid))
            .filter(|error| !error.plugin.is_empty());
        for latest in errors {
            let earlier = errors_by_plugin.get(&latest.plugin);
            let count = earlier.map_or(0, |earlier| earlier.count) + 1;
            errors_by_plugin.insert(latest.plugin.clone(), RecentLuaErrors { latest, count });
        }
    }
    errors_by_plugin
}

/// Finds the crashes of workers in the last minute, oldest first. Those before a reload do not
/// count, because it may have fixed their cause.
pub fn read_crashes(logs: &[PathBuf], master: i32) -> Vec<Crash> {
    let mut crashes = Vec::new();
    for path in logs {
        let (text, time_since_write) = error_log::tail(path, log::TAIL_BYTES);
        let recent: Vec<_> = error_log::recent_entries(&text, time_since_write).collect();
        // Keep the entries after the master last started workers.
        let since_reload = recent
            .rsplit(|entry| entry.pid == master && error_log::starts_workers(entry))
            .next()
            .unwrap_or_default();
        crashes.extend(
            since_reload
                .iter()
                .filter_map(|entry| error_log::parse_crash(entry, master)),
        );
    }
    crashes
}
