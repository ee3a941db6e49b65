//! Specs for unit tests.

use kctl_shared::name::PluginName;
use kctl_shared::spec::{NodeSpec, PluginSpec, ReleaseRef};

/// The first spec of a node, without plugins.
pub fn empty() -> NodeSpec {
    NodeSpec {
        node: "n1".parse().unwrap(),
        epoch: 1,
        supersedes: None,
        generation: 1,
        plugins: Default::default(),
        task: None,
        hold: None,
        configs: None,
        secrets: Default::default(),
        signed: Default::default(),
        watch: Default::default(),
        released: false,
    }
}

pub fn enabling(plugin: &PluginName, release: &ReleaseRef) -> NodeSpec {
    let enabled = PluginSpec { enabled: Some(release.clone()), ..PluginSpec::default() };
    NodeSpec { plugins: [(plugin.clone(), enabled)].into(), ..empty() }
}
