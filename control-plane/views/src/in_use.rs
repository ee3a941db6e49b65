//! Finds plugins that are in use but missing on nodes without an Admin API. Such nodes cannot ask
//! which plugins their database uses, but other nodes of the same database can.

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::proto::v1::Condition;
use kctl_protocol::spec::{Failure, KongState, NodeStatus, Stage};

use crate::ViewSources;

/// Names of the plugins that have configurations, by database. Agents omit Kong's bundled plugins.
pub type PluginsInUse<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

pub fn collect_by_database<'a>(sources: &ViewSources<'a>) -> PluginsInUse<'a> {
    let mut plugins_in_use = PluginsInUse::new();
    for report in sources.fleet.reports.values() {
        let kong = &report.status.kong;
        if !kong.in_use.is_empty() && !kong.datastore.is_empty() {
            plugins_in_use
                .entry(&kong.datastore)
                .or_default()
                .extend(kong.in_use.iter().map(String::as_str));
        }
    }
    plugins_in_use
}

/// The condition that the node's agent would report if it had an Admin API to ask.
pub fn find_missing(plugins_in_use: &PluginsInUse<'_>, status: &NodeStatus) -> Option<Condition> {
    let kong = &status.kong;
    if kong.state != KongState::Running || kong.has_admin_api {
        return None;
    }
    let plugins_in_use = plugins_in_use.get(kong.datastore.as_str())?;

    let managed_plugins = status
        .plugins
        .iter()
        .filter(|(_, status)| status.stage == Stage::Enabled)
        .map(|(name, _)| name.as_str());
    let unmanaged_plugins = status
        .found
        .iter()
        .filter(|found| found.loaded)
        .map(|found| found.plugin.as_str());
    let loaded_plugins: BTreeSet<&str> = managed_plugins.chain(unmanaged_plugins).collect();
    let missing_plugins: Vec<&str> = plugins_in_use
        .difference(&loaded_plugins)
        .copied()
        .collect();
    if missing_plugins.is_empty() {
        return None;
    }

    let message = format!(
        "{} is in use but not enabled in kong.conf: Kong will not start after the next restart",
        join_names(&missing_plugins)
    );
    let failure = Failure::new(Code::IN_USE_NOT_ENABLED, message).with_plugins(missing_plugins);
    Some(failure.into())
}
