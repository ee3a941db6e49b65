//! Warns where Kong Enterprise does more, or less, than a listing of configurations shows.

use std::collections::BTreeSet;

use kctl_client::CommandContext;
use kctl_client::output::warn;
use kctl_client::request::group_name;
use kctl_conf_editor::dialect::KongVersion;
use kctl_kong_config::ordering;
use kctl_protocol::attention::join_names;
use kctl_protocol::proto::v1::{ConfigView, PluginConfig};

/// Before this version, any `ordering` in a workspace switches its consumers' configurations off.
const ORDERING_WITH_CONSUMERS: (u16, u16) = (3, 14);

/// Warns of the fields that Kong has stored, but that kctl does not know and so cannot print.
pub fn warn_of_unknown_fields(views: &[ConfigView]) {
    let mut fields = BTreeSet::new();
    for view in views {
        if let Some(config) = &view.config {
            for field in &view.unknown_fields {
                fields.insert(format!("`{field}` of {}", config.plugin));
            }
        }
    }
    if !fields.is_empty() {
        let fields = join_names(&Vec::from_iter(fields));
        warn([format!(
            "this output lacks {fields}; kctl leaves such fields unchanged in Kong"
        )]);
    }
}

/// Warns if a node's Kong skips the configurations of consumers because another one has an
/// `ordering`. `views` are all configurations of the group.
pub(super) async fn warn_of_ordering(ctx: &CommandContext, group: &str, views: &[ConfigView]) {
    let Some(warning) = describe_ordering_conflict(views) else {
        return;
    };
    let nodes = ctx.client.status().await.unwrap_or_default().nodes;
    let has_older_kong = nodes
        .iter()
        .filter(|node| node.group == group_name(group))
        .filter_map(|node| KongVersion::parse(&node.kong_version).ok())
        .any(|version| version.major_minor() < ORDERING_WITH_CONSUMERS);
    if has_older_kong {
        warn([warning]);
    }
}

fn describe_ordering_conflict(views: &[ConfigView]) -> Option<String> {
    let mut enabled = views
        .iter()
        .filter_map(|view| view.config.as_ref())
        .filter(|config| config.enabled != Some(false));
    let ordered = enabled.clone().find(|config| has_ordering(config))?;
    let skipped =
        enabled.find(|config| !config.consumer.is_empty() || !config.consumer_group.is_empty())?;
    Some(format!(
        "{} has an `ordering`, so Kong before 3.14 runs no configuration of a consumer or \
         consumer group, such as that of {}",
        ordered.plugin, skipped.plugin
    ))
}

fn has_ordering(config: &PluginConfig) -> bool {
    serde_json::from_str(&config.ordering)
        .is_ok_and(|value| !ordering::list_plugins(&value).is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(ordering: &str, consumer: &str) -> ConfigView {
        let config = PluginConfig {
            ordering: ordering.into(),
            consumer: consumer.into(),
            ..PluginConfig::default()
        };
        ConfigView {
            config: Some(config),
            ..ConfigView::default()
        }
    }

    #[test]
    fn an_ordering_conflicts_only_with_configurations_of_consumers() {
        let ordering = r#"{"before": {"access": ["acl"]}}"#;
        assert!(describe_ordering_conflict(&[view(ordering, ""), view("", "ann")]).is_some());
        assert!(describe_ordering_conflict(&[view(ordering, ""), view("", "")]).is_none());
        assert!(describe_ordering_conflict(&[view("{}", ""), view("", "ann")]).is_none());
    }
}
