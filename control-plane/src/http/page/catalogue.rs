//! The table of installed plugins with their progress, and of plugins that were put on nodes
//! without kctl. It is the page `/plugins`, and a part of the overview.

use std::collections::BTreeSet;

use askama::Template;
use kctl_shared::attention::{self, UnmanagedPlugin};
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::StatusView;
use kctl_shared::reach::Reach;

use super::advice::Advice;
use super::badge::StateBadge;
use super::frame::Content;
use super::{PageRequest, link};

const SHORT_DIGEST_CHARS: usize = 12;

#[derive(Debug, Template)]
#[template(path = "catalogue.html")]
pub(super) struct Catalogue<'a> {
    /// Each plugin with the number of nodes that run it.
    plugins: Vec<Reach<'a>>,
    /// Plugins that were put on nodes without kctl.
    by_hand: Vec<UnmanagedPlugin<'a>>,
}

impl<'a> Catalogue<'a> {
    /// At most `limit` plugins; a plugin comes first if a node lacks it.
    pub fn new(view: &'a StatusView, limit: usize) -> Self {
        let mut plugins = Reach::all(&view.plugins, &view.nodes);
        plugins.sort_by_key(|reach| {
            let is_settled = reach.plugin.operation.is_empty() && reach.is_running_everywhere();
            (is_settled, &reach.plugin.name)
        });
        plugins.truncate(limit);
        Self {
            plugins,
            by_hand: attention::unmanaged_lua_plugins(view)
                .into_iter()
                .take(limit)
                .collect(),
        }
    }
}

/// The beginning of a digest, enough to tell releases apart. The tooltip and the API have all of
/// it.
pub(super) fn short_digest(digest: &str) -> &str {
    let digest = digest.strip_prefix("sha256:").unwrap_or(digest);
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
    let ended = request.ended_operations(usize::MAX);
    let mut former = BTreeSet::new();
    for operation in &ended {
        for name in &operation.plugins {
            former.insert((name, &operation.group));
        }
    }
    for installed in &request.view.plugins {
        former.remove(&(&installed.name, &installed.group));
    }

    let catalogue = Catalogue::new(&request.view, usize::MAX);
    Ok(Content::new("Plugins", &PluginsPage { catalogue, former }))
}
