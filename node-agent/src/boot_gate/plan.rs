//! Decides which plugins a Kong that starts now should load.
#![deny(clippy::disallowed_methods)]

use kctl_shared::spec::NodeSpec;

use crate::gateway::WantedPlugins;
use crate::ledger::LedgerState;

/// The configuration to start with, before it has a generation directory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BootPlan {
    pub wanted: WantedPlugins,
    /// Differences from the spec, one sentence each.
    pub notes: Vec<String>,
}

/// Follows the spec. Plugins that the spec does not name, and those that failed on this node, keep their last proven
/// release.
pub fn plan(spec: &NodeSpec, record: &LedgerState, names: &[String]) -> BootPlan {
    let mut plan = BootPlan::default();
    let unnamed = record.proven.listed.iter().filter(|(plugin, _)| !spec.plugins.contains_key(*plugin));
    plan.wanted.listed.extend(unnamed.map(|(plugin, release)| (plugin.clone(), release.clone())));

    for (plugin, wanted) in &spec.plugins {
        let managed = record.managed.contains(plugin);
        if !managed && names.iter().any(|name| name == plugin.as_str()) {
            plan.notes.push(format!("{plugin} was not added to kong.conf by kctl, so it is not changed"));
            continue;
        }

        let failed = record.attempts.failure(plugin, wanted.grant);
        let release = match (&wanted.enabled, failed) {
            (Some(_), Some(failure)) => {
                plan.notes.push(format!(
                    "{plugin} failed on this node before ({failure}), so its last proven state is kept"
                ));
                record.proven.listed.get(plugin)
            }
            (enabled, _) => enabled.as_ref(),
        };

        match release {
            Some(release) => {
                plan.wanted.listed.insert(plugin.clone(), release.clone());
            }
            None if managed => {
                plan.wanted.unlisted.insert(plugin.clone());
            }
            None => {}
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_shared::codes::Code;
    use kctl_shared::digest::Digest;
    use kctl_shared::name::PluginName;
    use kctl_shared::spec::{Failure, Grant, PluginSpec, ReleaseRef};

    fn name(name: &str) -> PluginName {
        PluginName::parse(name).unwrap()
    }

    fn release(version: &str) -> ReleaseRef {
        ReleaseRef::new(version, Digest::of(version.as_bytes()))
    }

    #[test]
    fn plan_follows_the_spec_except_for_foreign_and_failed_plugins() {
        let grant = Grant { index: 7, offset: 0 };
        let enabled =
            |version: &str| PluginSpec { grant, enabled: Some(release(version)), ..PluginSpec::default() };
        let spec = NodeSpec {
            node: "n1".parse().unwrap(),
            epoch: 1,
            supersedes: None,
            generation: 7,
            plugins: [
                (name("new"), enabled("1.0.0")),
                (name("gone"), PluginSpec { grant, ..PluginSpec::default() }),
                (name("by-hand"), enabled("1.0.0")),
                (name("broken"), enabled("2.0.0")),
            ]
            .into(),
            task: None,
            hold: None,
            configs: None,
            secrets: Default::default(),
            signed: Default::default(),
            watch: Default::default(),
            released: false,
        };
        let mut record = LedgerState::default();
        record.managed.extend([name("gone"), name("broken")]);
        record.proven.listed =
            [(name("kept"), release("3")), (name("broken"), release("1")), (name("gone"), release("1"))]
                .into();
        record.attempts.fail(&name("broken"), grant, Failure::new(Code::PREFLIGHT_FAILED, "no"));
        let names = ["bundled", "by-hand", "gone"].map(str::to_owned);
        let plan = plan(&spec, &record, &names);
        let listed: Vec<_> =
            plan.wanted.listed.iter().map(|(n, r)| (n.as_str(), r.version.as_str())).collect();
        assert_eq!(listed, [("broken", "1"), ("kept", "3"), ("new", "1.0.0")]);
        assert_eq!(plan.wanted.unlisted, [name("gone")].into());
        assert_eq!(plan.notes.len(), 2);
    }
}
