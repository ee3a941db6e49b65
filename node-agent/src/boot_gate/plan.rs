//! Decides which plugins a Kong that starts now should load. This is the boot gate's pure part.
//!
//! The inputs are the spec and the ledger, whose `proven` list is the last one that Kong has run.
#![deny(clippy::disallowed_methods)]

use kctl_shared::spec::NodeSpec;

use super::fallback::Fallback;
use crate::gateway::WantedPlugins;
use crate::ledger::LedgerState;

/// The configuration to start with, before it has a link directory.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BootPlan {
    pub wanted: WantedPlugins,
    /// Differences from the spec, one sentence each.
    pub notes: Vec<String>,
}

/// Follows the spec. Plugins that the spec does not name, and those that failed on this node, keep
/// their last proven release. `conf_plugins` is the `plugins` setting of kong.conf.
pub fn plan(spec: &NodeSpec, record: &LedgerState, conf_plugins: &[String]) -> BootPlan {
    let mut plan = BootPlan::default();
    let not_in_spec = record
        .proven
        .listed
        .iter()
        .filter(|(plugin, _)| !spec.plugins.contains_key(*plugin));
    plan.wanted
        .listed
        .extend(not_in_spec.map(|(plugin, release)| (plugin.clone(), release.clone())));

    for (plugin, wanted) in &spec.plugins {
        let is_managed = record.managed.contains(plugin);
        if !is_managed && conf_plugins.iter().any(|name| name == plugin.as_str()) {
            plan.notes.push(format!(
                "{plugin} was not added to kong.conf by kctl, so it is not changed"
            ));
            continue;
        }

        let failure = record.attempts.failure(plugin, wanted.grant);
        let release = match (&wanted.enabled, failure) {
            (Some(_), Some(failure)) => {
                plan.notes.push(format!(
                    "{plugin} failed on this node before ({failure}), so its last proven \
                     state is kept"
                ));
                record.proven.listed.get(plugin)
            }
            (None, _) if record.attempts.was_in_use(plugin, wanted.grant) => {
                plan.notes.push(format!(
                    "Kong's configuration still used {plugin}, so the agent removes it later"
                ));
                record.proven.listed.get(plugin)
            }
            (enabled, _) => enabled.as_ref(),
        };

        // Only kctl's own plugins are dropped. One that is given back to the user, after the
        // rollback of a takeover, stays in `plugins`.
        if let Some(release) = release {
            plan.wanted.listed.insert(plugin.clone(), release.clone());
        } else if is_managed && !record.takeovers.gives_back(plugin, wanted) {
            plan.wanted.unlisted.insert(plugin.clone());
        }
    }
    plan
}

/// Records that kong.conf has `wanted` now. The agent then proves all of it at once, and does not
/// try the plugins one by one.
pub fn record_arranged(
    record: &mut LedgerState,
    spec: &NodeSpec,
    wanted: &WantedPlugins,
    is_ephemeral: bool,
) {
    // The supervisor of a permanent node may still start the prepared configuration, so only a
    // running Kong proves a removal.
    let removes_plugin = record
        .proven
        .listed
        .keys()
        .any(|plugin| !wanted.listed.contains_key(plugin));
    if removes_plugin && !is_ephemeral {
        return;
    }

    record
        .next_start
        .record_arranged_changes(spec, &record.proven, wanted, &mut record.attempts);
    record.proven = wanted.clone();
}

/// As [`plan`], but a restarted container gets the same plugins as a new one. It keeps none that
/// the spec does not name, and takes the group's release of a plugin that the user has listed too.
pub fn for_container(spec: &NodeSpec, record: &LedgerState) -> BootPlan {
    let mut plan = plan(spec, record, &[]);
    // A decommissioned (`released`) node keeps all its plugins.
    plan.wanted
        .listed
        .retain(|plugin, _| spec.released || spec.plugins.contains_key(plugin));
    plan
}

/// Takes the plugins of the fallback. With `best_effort`, the releases of an earlier start replace
/// them, unless that start used a fallback too.
pub fn without_spec(
    record: &LedgerState,
    fallback: Option<&Fallback>,
    best_effort: bool,
) -> BootPlan {
    let mut listed = fallback
        .map(|fallback| fallback.releases.clone())
        .unwrap_or_default();
    let last_start_used_fallback = record.fallback.as_ref() == Some(&record.proven.listed);
    if best_effort && (fallback.is_none() || !last_start_used_fallback) {
        listed.extend(record.proven.listed.clone());
    }
    BootPlan {
        wanted: WantedPlugins {
            listed,
            ..WantedPlugins::default()
        },
        notes: Vec::new(),
    }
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
        let grant = Grant {
            index: 7,
            offset: 0,
        };
        let enabled = |version: &str| PluginSpec {
            grant,
            enabled: Some(release(version)),
            ..PluginSpec::default()
        };
        let spec = NodeSpec {
            generation: 7,
            plugins: [
                (name("new"), enabled("1.0.0")),
                (
                    name("gone"),
                    PluginSpec {
                        grant,
                        ..PluginSpec::default()
                    },
                ),
                (name("by-hand"), enabled("1.0.0")),
                (name("broken"), enabled("2.0.0")),
            ]
            .into(),
            ..crate::test_spec::empty()
        };
        let mut record = LedgerState::default();
        record.managed.extend([name("gone"), name("broken")]);
        record.proven.listed = [
            (name("kept"), release("3")),
            (name("broken"), release("1")),
            (name("gone"), release("1")),
        ]
        .into();
        record.attempts.fail(
            &name("broken"),
            grant,
            Failure::new(Code::PREFLIGHT_FAILED, "no"),
        );
        let conf_plugins = ["bundled", "by-hand", "gone"].map(str::to_owned);

        // A removed plugin stays while Kong's configuration uses it.
        let mut record_in_use = record.clone();
        record_in_use.attempts.retry_later(
            &name("gone"),
            grant,
            Failure::new(Code::IN_USE_NOT_ENABLED, "used"),
            Default::default(),
        );
        assert_eq!(
            plan(&spec, &record_in_use, &conf_plugins)
                .wanted
                .listed
                .get(&name("gone")),
            Some(&release("1"))
        );

        // Otherwise it goes. The failed upgrade and the user's own plugin each get a note.
        let plan = plan(&spec, &record, &conf_plugins);
        let listed: Vec<_> = plan
            .wanted
            .listed
            .iter()
            .map(|(plugin, release)| (plugin.as_str(), release.version.as_str()))
            .collect();
        assert_eq!(listed, [("broken", "1"), ("kept", "3"), ("new", "1.0.0")]);
        assert_eq!(plan.wanted.unlisted, [name("gone")].into());
        assert_eq!(plan.notes.len(), 2);

        // A container takes over the user's plugin, and drops the one that the spec lacks.
        let listed = for_container(&spec, &record).wanted.listed;
        assert_eq!(
            listed.keys().map(PluginName::as_str).collect::<Vec<_>>(),
            ["broken", "by-hand", "new"]
        );
    }
}
