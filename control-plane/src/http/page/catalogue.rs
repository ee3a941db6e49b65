//! The table of installed plugins with their progress, of plugins that kctl only configures, and of
//! plugins put on nodes without kctl. It is the page `/plugins`, and a part of the overview.

use std::collections::BTreeSet;

use askama::Template;
use kctl_protocol::attention::{self, UnmanagedPlugin};
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use kctl_protocol::proto::v1::StatusView;
use kctl_protocol::reach::NodeReach;

use super::advice::Advice;
use super::badge::{StateBadge, Tone};
use super::frame::Content;
use super::{PageRequest, link};
use crate::http::state::ConfiguredPlugin;

const SHORT_DIGEST_CHARS: usize = 12;

#[derive(Debug, Template)]
#[template(path = "catalogue.html")]
pub(super) struct Catalogue<'a> {
    /// Each plugin with the number of nodes that run it.
    plugins: Vec<NodeReach<'a>>,
    /// Plugins that kctl configures but has not installed, such as Kong's own.
    configured: Vec<(ConfiguredPlugin, StateBadge<'a>)>,
    /// Plugins that were put on nodes without kctl.
    by_hand: Vec<UnmanagedPlugin<'a>>,
}

impl<'a> Catalogue<'a> {
    /// Lists at most `limit` plugins of each kind. Installed plugins that throw Lua errors come
    /// first, then those that are changing or missing on a node.
    pub fn new(request: &'a PageRequest, limit: usize) -> Self {
        let view = &*request.view;
        let mut plugins = NodeReach::all(&view.plugins, &view.nodes);
        plugins.sort_by_key(|reach| {
            let is_settled = reach.plugin.operation.is_empty() && reach.is_running_everywhere();
            let is_error_free = reach.plugin.throwing == 0;
            // `false` sorts first.
            (is_error_free, is_settled, &reach.plugin.name)
        });
        plugins.truncate(limit);
        Self {
            plugins,
            configured: request
                .configured_plugins()
                .into_iter()
                .filter(|plugin| !is_installed(plugin, view))
                .take(limit)
                .map(|plugin| {
                    let badge = configured_badge(&plugin.name, &plugin.group, view);
                    (plugin, badge)
                })
                .collect(),
            by_hand: attention::unmanaged_lua_plugins(view)
                .into_iter()
                .take(limit)
                .collect(),
        }
    }
}

fn is_installed(plugin: &ConfiguredPlugin, view: &StatusView) -> bool {
    view.plugins
        .iter()
        .any(|installed| installed.name == plugin.name && installed.group == plugin.group)
}

/// The state of a plugin that kctl only configures. No agent verifies it, so it gets no check mark.
pub(super) fn configured_badge(name: &str, group: &str, view: &StatusView) -> StateBadge<'static> {
    let is_throwing = view
        .nodes
        .iter()
        .filter(|node| node.group == group)
        .flat_map(|node| &node.errors)
        .any(|error| error.ongoing && error.plugin == name);
    if is_throwing {
        return StateBadge::new("throwing");
    }
    StateBadge {
        tone: Tone::Calm,
        symbol: "●",
        text: "configured",
    }
}

/// The beginning of a digest, enough to tell releases apart. The tooltip and the API have all of
/// it.
pub(super) fn short_digest(digest: &str) -> &str {
    let digest = digest.trim_prefix("sha256:");
    digest.get(..SHORT_DIGEST_CHARS).unwrap_or(digest)
}

#[derive(Template)]
#[template(path = "plugins.html")]
struct PluginsPage<'a> {
    catalogue: Catalogue<'a>,
    /// Name and group of plugins that are not installed now, but appear in ended operations.
    former: BTreeSet<(&'a String, &'a String)>,
}

/// `/plugins`.
pub(super) fn render(request: &PageRequest) -> Result<Content, Fault> {
    let operations = request.operation_outlines();
    let mut former = BTreeSet::new();
    for operation in operations.iter().filter(|operation| operation.has_ended()) {
        for name in &operation.plugins {
            former.insert((name, &operation.group));
        }
    }
    for installed in &request.view.plugins {
        former.remove(&(&installed.name, &installed.group));
    }

    let catalogue = Catalogue::new(request, usize::MAX);
    Ok(Content::new("Plugins", &PluginsPage { catalogue, former }))
}
