//! Collects the uncaught Lua errors that Kong's serving workers logged in the last minute.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::doctor::facts::RecentLuaErrors;
use crate::doctor::log;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::error_log;
use crate::gateway::process::ProcessTree;
use crate::gateway::uncaught::{self, Module};

/// The errors by plugin.
pub fn read(logs: &[PathBuf], env: &KongEnv, tree: &ProcessTree) -> BTreeMap<String, RecentLuaErrors> {
    let handler = |plugin: String| Module { path: format!("kong/plugins/{plugin}/handler.lua"), plugin };
    let handlers: Vec<_> = env.plugins().unwrap_or_default().into_iter().map(handler).collect();

    let mut found = BTreeMap::<String, RecentLuaErrors>::new();
    for path in logs {
        let (text, idle) = error_log::tail(path, log::TAIL);
        let errors = error_log::recent(&text, idle)
            .filter_map(|entry| uncaught::parse(entry, env.dialect.version, &handlers))
            .filter(|error| !error.plugin.is_empty() && tree.serving().any(|worker| worker.pid == error.pid));
        for latest in errors {
            let count = found.get(&latest.plugin).map_or(0, |thrown| thrown.count) + 1;
            found.insert(latest.plugin.clone(), RecentLuaErrors { latest, count });
        }
    }
    found
}
