//! Collects the uncaught Lua errors that Kong's serving workers logged in the last minute.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use jiff::civil::DateTime;

use crate::doctor::facts::RecentLuaErrors;
use crate::doctor::log;
use crate::gateway::conf::kong_env::KongEnv;
use crate::gateway::error_log;
use crate::gateway::process::ProcessTree;
use crate::gateway::uncaught::{self, Module};

const RECENT: Duration = Duration::from_secs(60);

/// The errors by plugin.
pub fn read(logs: &[PathBuf], env: &KongEnv, tree: &ProcessTree) -> BTreeMap<String, RecentLuaErrors> {
    let handler = |plugin: String| Module { path: format!("kong/plugins/{plugin}/handler.lua"), plugin };
    let handlers: Vec<_> = env.plugins().unwrap_or_default().into_iter().map(handler).collect();

    let mut found = BTreeMap::<String, RecentLuaErrors>::new();
    for path in logs {
        let text = log::tail(path);
        let idle = path.metadata().and_then(|file| file.modified()).ok().and_then(|at| at.elapsed().ok());
        let errors = recent(&text, idle.unwrap_or_default())
            .filter_map(|entry| uncaught::parse(entry, env.dialect.version, &handlers))
            .filter(|error| !error.plugin.is_empty() && tree.serving().any(|worker| worker.pid == error.pid));
        for latest in errors {
            let count = found.get(&latest.plugin).map_or(0, |thrown| thrown.count) + 1;
            found.insert(latest.plugin.clone(), RecentLuaErrors { latest, count });
        }
    }
    found
}

/// The recent entries of a log that was last written `idle` ago. Ages count back from the last entry, because Kong's
/// time zone may differ from that of this process.
fn recent(text: &str, idle: Duration) -> impl Iterator<Item = &str> {
    let time = |entry: &str| DateTime::strptime("%Y/%m/%d %H:%M:%S", entry.get(..19)?).ok();
    let last = error_log::entries(text).last().and_then(time);
    error_log::entries(text).filter(move |entry| {
        last.zip(time(entry))
            .is_some_and(|(last, at)| last.duration_since(at).unsigned_abs() + idle <= RECENT)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_age_while_the_log_is_idle() {
        let text = "2026/11/20 23:58:00 [error] 1#0: a\n\
                    2026/11/20 23:59:40 [error] 1#0: b\n\
                    2026/11/21 00:00:10 [error] 1#0: c\n";
        assert_eq!([0, 40, 61].map(|idle| recent(text, Duration::from_secs(idle)).count()), [2, 1, 0]);
    }
}
