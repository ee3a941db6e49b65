//! Specs for unit tests.

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{NodeSpec, PluginSpec, ReleaseRef};

/// The first spec of a node, without plugins.
pub fn empty() -> NodeSpec {
    NodeSpec::empty("n1".parse().unwrap(), 1, 1)
}

/// The first spec of a node, with one enabled plugin.
pub fn enabling(plugin: &PluginName, release: &ReleaseRef) -> NodeSpec {
    let enabled = PluginSpec {
        enabled: Some(release.clone()),
        ..PluginSpec::default()
    };
    NodeSpec {
        plugins: [(plugin.clone(), enabled)].into(),
        ..empty()
    }
}
