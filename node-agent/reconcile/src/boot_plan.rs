//! Decides which plugins a Kong that starts now should load. This is the pure part of the *boot
//! gate*, the command that corrects kong.conf before Kong starts.
//!
//! The inputs are the spec (the node's desired state) and the ledger (the agent's state file). The
//! ledger's `proven` list has the releases that Kong last ran, with any arranged changes: those
//! written to kong.conf for the next start. `managed` has the names that kctl has added to Kong's
//! `plugins` setting. In the result, `listed` plugins must be in that setting, and `unlisted` ones
//! are removed from it.

use std::collections::BTreeMap;

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{NodeSpec, PluginSpec, ReleaseRef};

use crate::ledger_state::LedgerState;
use crate::wanted::WantedPlugins;

/// The plugins to start with. The caller still has to link their files.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct BootPlan {
    pub wanted: WantedPlugins,
    /// Differences from the spec, one sentence each.
    pub notes: Vec<String>,
}

/// Plans the releases that the spec enables. A plugin keeps its last proven release if the spec
/// does not name it, if it failed on this node, or if the spec may be out of date after a restore.
/// `conf_plugins` is the `plugins` setting of kong.conf.
pub fn plan(spec: &NodeSpec, ledger: &LedgerState, conf_plugins: &[String]) -> BootPlan {
    let mut plan = BootPlan::default();
    for (plugin, release) in &ledger.proven.listed {
        if !spec.plugins.contains_key(plugin) {
            plan.wanted.listed.insert(plugin.clone(), release.clone());
        }
    }

    for (plugin, plugin_spec) in &spec.plugins {
        let is_managed = ledger.managed.contains(plugin);
        if !is_managed && conf_plugins.iter().any(|name| name == plugin.as_str()) {
            plan.notes.push(format!(
                "{plugin} was not added to kong.conf by kctl, so it is not changed"
            ));
            continue;
        }

        if let Some(release) = choose_release(plugin, plugin_spec, ledger, &mut plan.notes) {
            plan.wanted.listed.insert(plugin.clone(), release.clone());
            continue;
        }

        // Remove only the names that kctl has added. If kctl took the plugin over from the user
        // and that operation is rolled back, the name stays for the user's own copy.
        if is_managed && !ledger.takeovers.gives_back(plugin, plugin_spec) {
            plan.wanted.unlisted.insert(plugin.clone());
        }
    }
    plan
}

/// The release that Kong should load, if any. Adds a note if that is not what the spec says.
fn choose_release<'a>(
    plugin: &PluginName,
    plugin_spec: &'a PluginSpec,
    ledger: &'a LedgerState,
    notes: &mut Vec<String>,
) -> Option<&'a ReleaseRef> {
    // `held` has the release that the cluster enabled right after its restore from a backup. That
    // may be out of date, so the plugin stays unchanged until the cluster enables something else.
    if ledger.held.get(plugin) == Some(&plugin_spec.enabled) {
        let proven = ledger.proven.listed.get(plugin);
        if proven != plugin_spec.enabled.as_ref() {
            notes.push(format!(
                "{plugin} differs from the restored control plane, so it stays as it was"
            ));
        }
        return proven;
    }
    // A grant identifies one request of the control plane, so older failures do not count.
    let failure = ledger.attempts.failure(plugin, plugin_spec.grant);
    match (&plugin_spec.enabled, failure) {
        (Some(_), Some(failure)) => {
            notes.push(format!(
                "{plugin} failed on this node before ({failure}), so its last proven \
                 state is kept"
            ));
            ledger.proven.listed.get(plugin)
        }
        // The spec disables the plugin, but Kong does not start without one that is in use.
        (None, _) if ledger.attempts.was_in_use(plugin, plugin_spec.grant) => {
            notes.push(format!(
                "Kong's configuration still used {plugin}, so the agent removes it later"
            ));
            ledger.proven.listed.get(plugin)
        }
        (enabled, _) => enabled.as_ref(),
    }
}

/// Records in the ledger that kong.conf has `wanted` now. After Kong's start, the agent then checks
/// the whole list at once, instead of enabling the plugins one by one.
///
/// Records nothing if the node loses a plugin and is not ephemeral. Its service manager may start
/// Kong from the files of an earlier `kong prepare`, which still list the plugin.
pub fn record_arranged(
    ledger: &mut LedgerState,
    spec: &NodeSpec,
    wanted: &WantedPlugins,
    is_ephemeral: bool,
) {
    let removes_plugin = ledger
        .proven
        .listed
        .keys()
        .any(|plugin| !wanted.listed.contains_key(plugin));
    if removes_plugin && !is_ephemeral {
        return;
    }

    // Mark the changed releases as unconfirmed until Kong is seen to run them.
    ledger
        .next_start
        .record_arranged_changes(spec, &ledger.proven, wanted, &mut ledger.attempts);
    ledger.proven = wanted.clone();
}

/// As [`plan`], but a restarted container gets the same plugins as a new one. It keeps none that
/// the spec does not name, and takes the group's release of a plugin that the user has listed too.
pub fn for_container(spec: &NodeSpec, ledger: &LedgerState) -> BootPlan {
    // With no names from kong.conf, no plugin counts as the user's.
    let mut plan = plan(spec, ledger, &[]);
    // A decommissioned (`released`) node keeps all its plugins, and so does a node after a restore.
    plan.wanted.listed.retain(|plugin, _| {
        spec.released || spec.plugins.contains_key(plugin) || ledger.held.contains_key(plugin)
    });
    plan
}

/// Plans a start without a spec, with the `fallback` plugins: those in a directory that the user
/// has provided for this case.
///
/// With `best_effort`, the releases of the last start are added, and win over the fallback's. The
/// exception is a last start that itself used a fallback, because the present fallback may be
/// newer.
pub fn without_spec(
    ledger: &LedgerState,
    fallback: Option<&BTreeMap<PluginName, ReleaseRef>>,
    best_effort: bool,
) -> BootPlan {
    let mut plan = BootPlan::default();
    plan.wanted.listed = fallback.cloned().unwrap_or_default();
    let last_start_used_fallback = ledger.fallback.as_ref() == Some(&ledger.proven.listed);
    let is_last_start_superseded = fallback.is_some() && last_start_used_fallback;
    if best_effort && !is_last_start_superseded {
        plan.wanted.listed.extend(ledger.proven.listed.clone());
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use kctl_protocol::codes::Code;
    use kctl_protocol::digest::Digest;
    use kctl_protocol::spec::{Failure, Grant};

    fn name(name: &str) -> PluginName {
        PluginName::parse(name).unwrap()
    }

    fn release(version: &str) -> ReleaseRef {
        ReleaseRef::new(version, Digest::of(version.as_bytes()))
    }

    #[test]
    fn after_a_restore_host_and_container_start_with_what_they_had() {
        let spec_of = |epoch, plugins: &[(&str, &str)]| {
            let plugins = plugins.iter().map(|(plugin, version)| {
                let spec = PluginSpec {
                    enabled: Some(release(version)),
                    ..PluginSpec::default()
                };
                (name(plugin), spec)
            });
            NodeSpec {
                epoch,
                plugins: plugins.collect(),
                ..crate::test_spec::empty()
            }
        };
        let mut ledger = LedgerState::default();
        ledger.follow(spec_of(1, &[("upgraded", "2"), ("added", "1")]));
        ledger.proven.listed = [
            (name("upgraded"), release("2")),
            (name("added"), release("1")),
        ]
        .into();
        let restored = spec_of(2, &[("upgraded", "1"), ("removed", "1")]);
        ledger.follow(restored.clone());

        assert_eq!(
            plan(&restored, &ledger, &[]).wanted.listed,
            ledger.proven.listed
        );
        assert_eq!(
            for_container(&restored, &ledger).wanted.listed,
            ledger.proven.listed
        );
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
        let mut ledger = LedgerState::default();
        ledger.managed.extend([name("gone"), name("broken")]);
        ledger.proven.listed = [
            (name("kept"), release("3")),
            (name("broken"), release("1")),
            (name("gone"), release("1")),
        ]
        .into();
        ledger.attempts.fail(
            &name("broken"),
            grant,
            Failure::new(Code::PREFLIGHT_FAILED, "no"),
        );
        let conf_plugins = ["bundled", "by-hand", "gone"].map(str::to_owned);

        // A removed plugin stays while Kong's configuration uses it.
        let mut ledger_in_use = ledger.clone();
        ledger_in_use.attempts.retry_later(
            &name("gone"),
            grant,
            Failure::new(Code::IN_USE_NOT_ENABLED, "used"),
            Default::default(),
        );
        assert_eq!(
            plan(&spec, &ledger_in_use, &conf_plugins)
                .wanted
                .listed
                .get(&name("gone")),
            Some(&release("1"))
        );

        // Otherwise it goes. The failed upgrade and the user's own plugin each get a note.
        let plan = plan(&spec, &ledger, &conf_plugins);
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
        let listed = for_container(&spec, &ledger).wanted.listed;
        assert_eq!(
            listed.keys().map(PluginName::as_str).collect::<Vec<_>>(),
            ["broken", "by-hand", "new"]
        );
    }
}
