//! Composes the status that the agent reports to the leader.
//!
//! The status has the problems of the whole node in `conditions`, and an entry for each plugin of
//! the spec (`plugin.rs`). The leader moves operations forward on it, so it states only what the
//! agent has observed, never what it intends.

mod conditions;
mod plugin;

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, NodeSpec, NodeStatus, StepWord};

use crate::attempts::Attempts;
use crate::reconcile::{self, AgentPolicy, DrainState, NodeObservation};
use plugin::PluginReport;

/// The report for `spec`; `current_step` is the step in progress and its plugins.
pub fn compose(
    spec: Option<&NodeSpec>,
    observed: &NodeObservation,
    attempts: &Attempts,
    current_step: Option<(&[PluginName], StepWord)>,
) -> NodeStatus {
    let mut status = NodeStatus {
        kong: observed.kong.facts.clone(),
        // The Lua libraries that come with Kong, and the plugins that kctl has not installed.
        shipped: observed.kong.shipped.clone(),
        found: observed.found.clone(),
        // Drained unless surely `In` its load balancer: after a failed hook, it may be out.
        drained: observed.drain_state != DrainState::In,
        conditions: node_conditions(observed, attempts, current_step.is_none()),
        ..NodeStatus::default()
    };

    let Some(spec) = spec else { return status };
    status.conditions.extend(check_drain_hooks(spec, observed));
    status
        .conditions
        .extend(find_missing_nginx_settings(spec, observed));
    status.observed_generation = spec.generation;
    status.spec_hash = spec.hash();

    for (plugin, plugin_spec) in &spec.plugins {
        let step = match current_step {
            Some((plugins, step)) if plugins.contains(plugin) => Some(step),
            _ => None,
        };
        let report = PluginReport {
            plugin,
            spec: plugin_spec,
            observed,
            attempts,
        };
        Arc::make_mut(&mut status.plugins).insert(plugin.clone(), report.compose(spec, step));
    }
    status
}

/// The conditions that do not depend on the spec.
fn node_conditions(observed: &NodeObservation, attempts: &Attempts, is_idle: bool) -> Vec<Failure> {
    let mut conditions: Vec<Failure> = Vec::new();
    // `trouble` keeps the agent from reading or changing Kong; `notices` are only warnings.
    conditions.extend(observed.kong.trouble.clone());
    conditions.extend(observed.notices.iter().cloned());
    // Check Kong only between actions. In the middle of a change, kong.conf and the running Kong
    // list different plugins, which is no fault.
    if is_idle {
        for condition in conditions::check_kong(&observed.kong) {
            let is_new_code = conditions.iter().all(|other| other.code != condition.code);
            if is_new_code {
                conditions.push(condition);
            }
        }
    }
    conditions.extend(observed.kong.warnings.iter().cloned());
    conditions.extend(describe_drift(observed));

    if observed.rollback_due {
        let why = attempts
            .rollback_obstacle
            .as_ref()
            .map(|why| format!(", but waits: {}", why.message));
        let message = format!(
            "the agent is restoring the previous configuration{}",
            why.unwrap_or_default()
        );
        conditions.push(Failure::new(Code::PUT_BACK_DUE, message));
    }
    conditions.extend(observed.repairs_stopped.clone());
    conditions.extend(observed.hook_failure.clone());
    conditions
}

/// Reports a node that a user wants drained, but that has no commands for that.
fn check_drain_hooks(spec: &NodeSpec, observed: &NodeObservation) -> Option<Failure> {
    let should_leave_load_balancer = spec.hold.is_some_and(|hold| hold.drain);
    let has_drain_hooks = observed.policy.drains;
    if should_leave_load_balancer && !has_drain_hooks {
        let message =
            "this node has no commands for draining: add [hooks] to its agent's configuration";
        return Some(Failure::new(Code::NO_DRAIN_HOOK, message));
    }
    None
}

/// Finds the nginx settings that plugins need but the node lacks, unless kctl may set them itself.
/// This is only a warning: the preflight finds out whether Kong loads the plugins without them.
fn find_missing_nginx_settings(spec: &NodeSpec, observed: &NodeObservation) -> Vec<Failure> {
    let Some(conf_settings) = &observed.kong.conf_nginx else {
        return Vec::new();
    };
    // Add the settings of the last `kong prepare`, which may come from Kong's environment.
    let present_settings: BTreeSet<_> = conf_settings
        .union(&observed.kong.prepared_nginx)
        .cloned()
        .collect();

    let mut conditions = Vec::new();
    for (plugin, plugin_spec) in &spec.plugins {
        let release_to_test = plugin_spec.preflight.as_ref();
        let Some(release) = release_to_test.or(plugin_spec.enabled.as_ref()) else {
            continue;
        };
        let missing_settings: Vec<String> = release
            .nginx
            .difference(&present_settings)
            .map(ToString::to_string)
            .collect();
        if release.set_nginx || missing_settings.is_empty() {
            continue;
        }
        let message = format!(
            "{plugin} needs nginx settings that are missing: {}",
            missing_settings.join(", ")
        );
        conditions.push(Failure::new(Code::NGINX_MISSING, message));
    }
    conditions
}

/// Changes that others made to kctl's files and directives.
fn describe_drift(observed: &NodeObservation) -> Vec<Failure> {
    let remedy = match observed.policy {
        AgentPolicy { heal: false, .. } => "the agent does not repair this (drift = \"report\")",
        // A passive agent changes Kong only for an operation or a rollback.
        AgentPolicy {
            is_passive: true, ..
        } => "the next change repairs this",
        AgentPolicy { .. } => "the agent is repairing this",
    };

    let mut conditions = Vec::new();
    for plugin in reconcile::dropped_from_conf(observed) {
        let message =
            format!("kong.conf was edited, and the next reload would drop {plugin}; {remedy}");
        conditions.push(Failure::new(Code::DRIFT_CONF, message));
    }
    for (plugin, placements) in &observed.damaged {
        for placement in placements {
            let remedy = match placement.method {
                // With this method, the files are the user's.
                Method::Path { .. } => "kctl does not change them",
                _ => remedy,
            };
            let digest = placement.digest.short();
            let message =
                format!("files of {plugin} ({digest}) were changed on this node; {remedy}");
            conditions.push(Failure::new(Code::DRIFT_FILES, message));
        }
    }
    // Kong may have loaded the changed files of a `tainted` plugin before the agent restored them.
    for plugin in &observed.tainted {
        let message = format!(
            "files of {plugin} were changed on this node and restored; Kong needs a reload"
        );
        conditions.push(Failure::new(Code::DRIFT_FILES, message));
    }
    conditions
}

#[cfg(test)]
mod tests {
    use kctl_protocol::digest::Digest;
    use kctl_protocol::spec::{Grant, KongState, ReleaseRef};
    use kctl_protocol::time::Timestamp;

    use super::*;

    #[test]
    fn a_wait_that_repeats_shows_during_a_try_and_during_a_repair() {
        let plugin: PluginName = "hello".parse().unwrap();
        let release = ReleaseRef::new("1.0.0", Digest::of(b""));
        let spec = crate::test_spec::enabling(&plugin, &release);
        let why = Failure::new(Code::DATABASE_UNREACHABLE, "Kong cannot reach its database");
        let mut attempts = Attempts::default();
        // A reason to wait counts as repeated from the second time on.
        for _ in 0..2 {
            attempts.retry_later(&plugin, Grant::default(), why.clone(), Timestamp(0));
        }
        let waiting = |observed: &NodeObservation, current_step| {
            compose(Some(&spec), observed, &attempts, current_step).plugins[&plugin]
                .waiting
                .clone()
        };

        let mut observed = NodeObservation::default();
        observed.kong.facts.state = KongState::Running;
        let trying = Some((std::slice::from_ref(&plugin), StepWord::Configuring));
        assert_eq!(waiting(&observed, trying), Some(why.clone()));

        // The release is proven but the proof no longer holds, so the node needs a repair.
        observed.proven.listed.insert(plugin.clone(), release);
        assert_eq!(waiting(&observed, None), Some(why));
        // Once Kong runs the release again, the reason is out of date.
        observed.proof_holds = true;
        assert_eq!(waiting(&observed, None), None);
    }
}
