//! Installed plugins with their progress, and plugins that were put on nodes without kctl.

use askama::Template;
use kctl_shared::attention::{self, UnmanagedPlugin};
use kctl_shared::proto::v1::{PluginView, StatusView};

use super::badge::StateBadge;

/// Characters of a digest that are shown, enough to tell releases apart. The tooltip and the API have all of it.
const DIGEST_CHARS: usize = 12;

#[derive(Debug, Template)]
#[template(path = "catalogue.html")]
pub(super) struct Catalogue<'a> {
    rows: Vec<Row<'a>>,
    by_hand: Vec<UnmanagedPlugin<'a>>,
}

#[derive(Debug)]
struct Row<'a> {
    plugin: &'a PluginView,
    stage: StateBadge<'a>,
    digest: &'a str,
}

impl<'a> Catalogue<'a> {
    pub fn new(view: &'a StatusView) -> Self {
        let row = |plugin: &'a PluginView| {
            let digest = plugin.digest.strip_prefix("sha256:").unwrap_or(&plugin.digest);
            Row {
                plugin,
                stage: StateBadge::new(&plugin.stage),
                digest: digest.get(..DIGEST_CHARS).unwrap_or(digest),
            }
        };
        Self { rows: view.plugins.iter().map(row).collect(), by_hand: attention::by_hand(view) }
    }
}
