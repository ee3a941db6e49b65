//! Finds plugins that are in use but missing on nodes without an Admin API. Such nodes cannot ask which plugins their
//! database uses, but other nodes of the same database can.

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::codes::Code;
use kctl_shared::proto::v1::Condition;
use kctl_shared::spec::{KongState, NodeStatus, Stage};

use super::ViewSources;

/// Names of the plugins in use, by database.
pub type PluginsInUse<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

pub fn by_database<'a>(s: &ViewSources<'a>) -> PluginsInUse<'a> {
    let mut used = PluginsInUse::new();
    for report in s.fleet.reports.values() {
        let kong = &report.status.kong;
        if !kong.in_use.is_empty() && !kong.datastore.is_empty() {
            used.entry(&kong.datastore)
                .or_default()
                .extend(kong.in_use.iter().map(String::as_str));
        }
    }
    used
}

/// The condition that the node's agent would report if it had an Admin API to ask.
pub fn missing(used: &PluginsInUse<'_>, status: &NodeStatus) -> Option<Condition> {
    let kong = &status.kong;
    let blind = kong.state == KongState::Running && !kong.has_admin_api;
    let used = used.get(kong.datastore.as_str()).filter(|_| blind)?;
    let ours = status
        .plugins
        .iter()
        .filter(|(_, p)| p.stage == Stage::Enabled)
        .map(|(name, _)| name.as_str());
    let found = status
        .found
        .iter()
        .filter(|f| f.loaded)
        .map(|f| f.plugin.as_str());
    let has: BTreeSet<&str> = ours.chain(found).collect();
    let lacks: Vec<&str> = used.difference(&has).copied().collect();
    let message = format!(
        "{} is in use but not enabled in kong.conf: Kong will not start after the next restart",
        lacks.join(", ")
    );
    (!lacks.is_empty()).then(|| Condition {
        code: Code::IN_USE_NOT_ENABLED.into(),
        message,
    })
}
