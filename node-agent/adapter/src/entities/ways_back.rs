//! Lets a release return although the declarative file has been edited for its successor.
//!
//! The file's owner may have written values that only the new release accepts. So before the
//! change, the agent saves the former values. If the former release returns, they go back into the
//! file.

use std::path::PathBuf;

use kctl_host::durable;
use kctl_kong_config::declarative::{Rewrite, revert_rewrites};
use kctl_protocol::attention::join_names;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::Failure;
use kctl_reconcile::wanted::WantedPlugins;
use serde::{Deserialize, Serialize};

use super::rewrites::Rewrites;
use crate::node::KongNode;

/// The edits that have to be reverted when a plugin returns to a release.
#[derive(Serialize, Deserialize)]
struct WayBack {
    plugin: PluginName,
    /// The release that rejects the rewrites.
    digest: Digest,
    rewrites: Vec<Rewrite>,
}

impl WayBack {
    fn leads_to(&self, wanted: &WantedPlugins) -> bool {
        let release = wanted.listed.get(&self.plugin);
        release.is_some_and(|release| release.digest == self.digest)
    }
}

/// Saves how each release of `before` gets its configurations back. Replaces the plugin's older
/// ways back, unless the change to `wanted` is about to take one.
pub(crate) fn save_ways_back(
    node: &KongNode,
    rejected: &Rewrites,
    before: &WantedPlugins,
    wanted: &WantedPlugins,
) -> Result<(), Failure> {
    for (plugin, rewrites) in rejected {
        let Some(former) = before.listed.get(plugin) else {
            continue;
        };
        let way_back = WayBack {
            plugin: plugin.clone(),
            digest: former.digest,
            rewrites: rewrites.clone(),
        };
        // A repair stays on its release.
        if way_back.leads_to(wanted) {
            continue;
        }
        let mut ways = read_ways_back(node);
        ways.retain(|way| way.plugin != *plugin || way.leads_to(wanted));
        ways.push(way_back);
        write_ways_back(node, &ways)?;
    }
    Ok(())
}

pub(crate) fn has_way_back_to(node: &KongNode, wanted: &WantedPlugins) -> bool {
    read_ways_back(node).iter().any(|way| way.leads_to(wanted))
}

/// The text without the rewrites that a returning release of `wanted` rejects. `None` if it has
/// none, or cannot be edited; Kong then accepts or rejects the file.
pub(crate) fn revert_for(node: &KongNode, wanted: &WantedPlugins, text: &str) -> Option<String> {
    let ways = read_ways_back(node).into_iter();
    let rewrites: Vec<Rewrite> = ways
        .filter(|way| way.leads_to(wanted))
        .flat_map(|way| way.rewrites)
        .collect();
    if rewrites.is_empty() {
        return None;
    }
    revert_rewrites(text, &rewrites)
        .ok()
        .filter(|reverted| reverted != text)
}

/// Call it once the files name `wanted`. The owner may make the same edits again, which must stay.
pub(crate) fn forget_ways_back_to(node: &KongNode, wanted: &WantedPlugins) -> Result<(), Failure> {
    let mut ways = read_ways_back(node);
    let count = ways.len();
    ways.retain(|way| wanted.listed.contains_key(&way.plugin) && !way.leads_to(wanted));
    if ways.len() == count {
        return Ok(());
    }
    write_ways_back(node, &ways)
}

fn ways_back_path(node: &KongNode) -> PathBuf {
    node.config.state_dir.join("rewrites.json")
}

fn read_ways_back(node: &KongNode) -> Vec<WayBack> {
    durable::read_json(&ways_back_path(node)).unwrap_or_default()
}

fn write_ways_back(node: &KongNode, ways: &[WayBack]) -> Result<(), Failure> {
    durable::write_json("declarative", &ways_back_path(node), &ways)
}

/// Tells before a change of release that its way back will edit the owner's file.
pub(crate) fn warn_of_way_back(rejected: &Rewrites) -> Option<Failure> {
    if rejected.is_empty() {
        return None;
    }
    let plugins: Vec<_> = rejected.keys().map(PluginName::as_str).collect();
    let message = format!(
        "the former release of {} rejects the new values in the declarative file, so a rollback or \
         an undo would revert them there, and keep your text with the ending .rolled-back",
        join_names(&plugins)
    );
    Some(Failure::new(Code::DECLARATIVE_CONFIG_REVERTED, message))
}
