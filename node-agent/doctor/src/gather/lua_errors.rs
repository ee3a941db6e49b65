//! Collects the uncaught Lua errors that Kong's serving workers logged in the last minute, and the crashes of that time.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kctl_node_agent::gateway::conf::kong_env::KongEnv;
use kctl_node_agent::gateway::logs::error_log::{self, Crash};
use kctl_node_agent::gateway::logs::uncaught::{self, Module};
use kctl_node_agent::gateway::process::ProcessTree;

use crate::facts::RecentLuaErrors;
use crate::log;

/// The errors by plugin.
pub fn read(
    logs: &[PathBuf],
    env: &KongEnv,
    tree: &ProcessTree,
) -> BTreeMap<String, RecentLuaErrors> {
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

    let mut found = BTreeMap::<String, RecentLuaErrors>::new();
    for path in logs {
        let (text, idle) = error_log::tail(path, log::TAIL);
        let errors = error_log::recent(&text, idle)
            .filter_map(|entry| uncaught::parse(&entry, env.dialect.version, &handlers))
            .filter(|error| {
                !error.plugin.is_empty() && tree.serving().any(|worker| worker.pid == error.pid)
            });
        for latest in errors {
            let count = found.get(&latest.plugin).map_or(0, |thrown| thrown.count) + 1;
            found.insert(latest.plugin.clone(), RecentLuaErrors { latest, count });
        }
    }
    found
}

/// Oldest first, and none from before the last reload.
pub fn crashes(logs: &[PathBuf], master: i32) -> Vec<Crash> {
    let mut found = Vec::new();
    for (text, idle) in logs.iter().map(|path| error_log::tail(path, log::TAIL)) {
        let recent: Vec<_> = error_log::recent(&text, idle).collect();
        let since_reload = recent
            .rsplit(|entry| entry.pid == master && error_log::starts_workers(entry))
            .next()
            .unwrap_or_default();
        found.extend(
            since_reload
                .iter()
                .filter_map(|entry| error_log::crash(entry, master)),
        );
    }
    found
}
