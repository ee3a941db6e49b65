//! Installed plugins with their progress, and plugins that were put on nodes without kctl.

use std::collections::BTreeSet;

use askama::Template;
use kctl_shared::attention::{self, UnmanagedPlugin};
use kctl_shared::fault::Fault;
use kctl_shared::plural;
use kctl_shared::proto::v1::StatusView;
use kctl_shared::reach::Reach;

use super::badge::StateBadge;
use super::fix::Fix;
use super::{Content, Visit, link};

#[derive(Debug, Template)]
#[template(path = "catalogue.html")]
pub(super) struct Catalogue<'a> {
    plugins: Vec<Reach<'a>>,
    by_hand: Vec<UnmanagedPlugin<'a>>,
}

impl<'a> Catalogue<'a> {
    /// At most `limit` plugins; a plugin comes first if a node lacks it.
    pub fn new(view: &'a StatusView, limit: usize) -> Self {
        let mut plugins = Reach::all(&view.plugins, &view.nodes);
        plugins.sort_by_key(|r| {
            (
                r.plugin.operation.is_empty() && r.is_whole(),
                &r.plugin.name,
            )
        });
        plugins.truncate(limit);
        Self {
            plugins,
            by_hand: attention::by_hand(view).into_iter().take(limit).collect(),
        }
    }
}

/// The beginning of a digest, enough to tell releases apart. The tooltip and the API have all of it.
pub(super) fn short(digest: &str) -> &str {
    let digest = digest.strip_prefix("sha256:").unwrap_or(digest);
    digest.get(..12).unwrap_or(digest)
}

#[derive(Template)]
#[template(path = "plugins.html")]
struct PluginsPage<'a> {
    catalogue: Catalogue<'a>,
    /// Name and group of plugins that only operations still know.
    former: BTreeSet<(&'a String, &'a String)>,
}

/// `/plugins`.
pub(super) fn render(visit: &Visit) -> Result<Content, Fault> {
    let ended = visit.ended(usize::MAX);
    let named = ended
        .iter()
        .flat_map(|o| o.plugins.iter().map(|name| (name, &o.group)));
    let mut former: BTreeSet<_> = named.collect();
    former.retain(|(name, group)| {
        !visit
            .view
            .plugins
            .iter()
            .any(|p| p.name == **name && p.group == **group)
    });

    let catalogue = Catalogue::new(&visit.view, usize::MAX);
    Ok(Content::new("Plugins", &PluginsPage { catalogue, former }))
}
