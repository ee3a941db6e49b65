//! Composes the agent's report, only from what was observed or proven.

mod conditions;

use std::collections::BTreeSet;
use std::sync::Arc;

use kctl_shared::codes::Code;
use kctl_shared::method::Method;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{
    Failure, KongState, NodeSpec, NodeStatus, PluginSpec, PluginStatus, ReleaseRef, Stage, StepWord,
};

use crate::attempts::Attempts;
use crate::reconcile::{self, AgentPolicy, DrainState, NodeObservation};

/// The report for `spec`; `doing` is the step in progress and its plugins.
pub fn compose(
    spec: Option<&NodeSpec>,
    observed: &NodeObservation,
    attempts: &Attempts,
    doing: Option<(&[PluginName], StepWord)>,
) -> NodeStatus {
    let mut status = NodeStatus {
        kong: observed.kong.facts.clone(),
        ..NodeStatus::default()
    };
    status.shipped.clone_from(&observed.kong.shipped);
    status.conditions.extend(observed.kong.trouble.clone());
    status.conditions.extend(observed.notices.iter().cloned());
    // During an action these conditions would only flicker.
    if doing.is_none() {
        for condition in conditions::of(&observed.kong) {
            if status.conditions.iter().all(|c| c.code != condition.code) {
                status.conditions.push(condition);
            }
        }
    }
    status
        .conditions
        .extend(observed.kong.limits.iter().cloned());
    status.conditions.extend(drift(observed));
    status.found.clone_from(&observed.found);

    if observed.rollback_due {
        let why = attempts
            .rollback_obstacle
            .as_ref()
            .map(|why| format!(", but waits: {}", why.message));
        let message = format!(
            "the agent is restoring the previous configuration{}",
            why.unwrap_or_default()
        );
        status
            .conditions
            .push(Failure::new(Code::PUT_BACK_DUE, message));
    }
    status.conditions.extend(observed.repairs_stopped.clone());
    status.drained = observed.traffic != DrainState::In;
    status.conditions.extend(observed.hook_failure.clone());

    let Some(spec) = spec else { return status };
    if spec.hold.is_some_and(|h| h.drain) && !observed.policy.drains {
        let message =
            "this node has no commands for draining: add [hooks] to its agent's configuration";
        status
            .conditions
            .push(Failure::new(Code::NO_DRAIN_HOOK, message));
    }
    status.conditions.extend(missing(spec, observed));
    status.observed_generation = spec.generation;
    status.spec_hash = spec.hash();

    for (plugin, wanted) in &spec.plugins {
        let mut answer = plugin_status(plugin, wanted, observed, attempts);
        if let Some((_, word)) = doing.filter(|(p, _)| p.contains(plugin)) {
            answer.word = word;
            // Tries take longer than the pauses between them, and would hide why they repeat.
            let is_past_it = word == StepWord::Proving;
            answer.waiting = attempts
                .repeated_wait(plugin, wanted.grant)
                .filter(|_| !is_past_it)
                .cloned();
        } else if reconcile::is_foreign(plugin, wanted, observed) {
            let message = format!("{plugin} is in this node's `plugins`, but kctl did not add it");
            // The preflight of a takeover has its own reasons to fail.
            let own = answer.failure.take().filter(|_| wanted.preflight.is_some());
            answer.failure = own.or(Some(Failure::new(Code::PLUGIN_NOT_OURS, message)));
            answer.word = StepWord::Failed;
        } else if wanted.operation.is_empty() && reconcile::is_held(plugin, wanted, observed) {
            let message = format!(
                "{plugin} on this node differs from the restored control plane; kctl changes nothing until you decide which one is right"
            );
            answer.waiting = Some(Failure::new(Code::HELD_AFTER_RESTORE, message));
            answer.word = StepWord::Held;
        } else if answer.failure.is_none() {
            answer.waiting =
                reconcile::old_workers::obstacle(plugin, spec, observed).or(answer.waiting);
        }
        Arc::make_mut(&mut status.plugins).insert(plugin.clone(), answer);
    }
    status
}

/// Nginx settings that plugins need, and that neither kctl may set nor the node's owner has set. The preflight finds
/// out whether Kong loads the plugins without them.
fn missing(spec: &NodeSpec, observed: &NodeObservation) -> impl Iterator<Item = Failure> {
    // The environment that starts Kong may set them too.
    let kong = &observed.kong;
    let nginx = kong
        .conf_nginx
        .as_ref()
        .map(|conf| conf | &kong.prepared_nginx);
    spec.plugins.iter().filter_map(move |(plugin, spec)| {
        let release = spec
            .preflight
            .as_ref()
            .or(spec.enabled.as_ref())
            .filter(|r| !r.set_nginx)?;
        let lacks: Vec<String> = release
            .nginx
            .difference(nginx.as_ref()?)
            .map(ToString::to_string)
            .collect();
        let message = format!(
            "{plugin} needs nginx settings that are missing: {}",
            lacks.join(", ")
        );
        (!lacks.is_empty()).then(|| Failure::new(Code::NGINX_MISSING, message))
    })
}

/// Changes that others made to kctl's files and directives.
fn drift(observed: &NodeObservation) -> impl Iterator<Item = Failure> {
    let then = match observed.policy {
        AgentPolicy { heal: false, .. } => "the agent does not repair this (drift = \"report\")",
        AgentPolicy {
            is_passive: true, ..
        } => "the next change repairs this",
        AgentPolicy { .. } => "the agent is repairing this",
    };
    let undone = reconcile::undone(observed).map(move |plugin| {
        let message =
            format!("kong.conf was edited, and the next reload would drop {plugin}; {then}");
        Failure::new(Code::DRIFT_CONF, message)
    });
    let damaged = observed
        .damaged
        .iter()
        .flat_map(|(p, all)| all.iter().map(move |d| (p, d)));
    let damaged = damaged.map(move |(plugin, placement)| {
        let then = if let Method::Path { .. } = placement.method {
            "kctl does not change them"
        } else {
            then
        };
        let digest = placement.digest.short();
        Failure::new(
            Code::DRIFT_FILES,
            format!("files of {plugin} ({digest}) were changed on this node; {then}"),
        )
    });
    let tainted = observed.tainted.iter().map(|plugin| {
        let message = format!(
            "files of {plugin} were changed on this node and restored; Kong needs a reload"
        );
        Failure::new(Code::DRIFT_FILES, message)
    });
    undone.chain(damaged).chain(tainted)
}

fn plugin_status(
    plugin: &PluginName,
    wanted: &PluginSpec,
    observed: &NodeObservation,
    attempts: &Attempts,
) -> PluginStatus {
    let kong = &observed.kong;
    let running = kong.facts.state == KongState::Running;
    // Treat a listed plugin as loaded: the next reload loads it, and one may be in progress.
    let coming = wanted.enabled.is_none()
        && (observed.rollback_due || !reconcile::is_gone(plugin, wanted, observed));
    let seen = coming
        || kong
            .loaded
            .as_ref()
            .is_some_and(|l| l.contains_key(plugin.as_str()));
    // The last proven configuration counts as loaded until Kong itself reports something else.
    let proven = observed
        .proven
        .listed
        .get(plugin)
        .filter(|_| !running || seen || kong.loaded.is_none());
    let proven = proven.filter(|_| wanted.enabled.is_none() || !observed.next_start.awaits(plugin));

    let stored = observed.stored.get(plugin);
    let known = wanted
        .staged
        .iter()
        .chain(&wanted.enabled)
        .chain(observed.proven.listed.get(plugin));
    let mut staged: BTreeSet<ReleaseRef> = known
        .filter(|r| stored.is_some_and(|s| s.contains(&r.placement())))
        .cloned()
        .collect();
    for placement in stored.into_iter().flatten() {
        if staged.iter().all(|r| r.placement() != *placement) {
            staged.insert(ReleaseRef::new("", placement.digest).by(placement.method.clone()));
        }
    }

    let stage = match (proven, staged.is_empty()) {
        (Some(_), _) => Stage::Enabled,
        (None, false) => Stage::Installed,
        // Loaded, but not by this agent.
        (None, true) if running && seen => Stage::Installed,
        (None, true) => Stage::Absent,
    };

    let failure = attempts.failure(plugin, wanted.grant).cloned();
    let mut waiting = attempts.waiting(plugin, wanted.grant).cloned();
    let as_wanted = match (proven, &wanted.enabled) {
        (Some(proven), Some(enabled)) => proven.is(enabled),
        (proven, enabled) => proven.is_none() && enabled.is_none(),
    };
    let repair_waits = running
        && attempts.repeated_wait(plugin, wanted.grant).is_some()
        && reconcile::needs_repair(plugin, wanted, observed);
    if as_wanted
        && !observed.rollback_due
        && !repair_waits
        && staged
            .iter()
            .map(ReleaseRef::placement)
            .eq(wanted.staged.iter().map(ReleaseRef::placement))
    {
        // Nothing is left to do, so nothing is waiting.
        waiting = None;
    }

    if !as_wanted && failure.is_none() {
        match kong.facts.state {
            KongState::Down => {
                waiting =
                    waiting.or_else(|| Some(Failure::new(Code::KONG_DOWN, "Kong is not running")))
            }
            KongState::Stopped => {
                waiting = Some(Failure::new(
                    Code::KONG_STOPPED,
                    "Kong's master process is stopped",
                ))
            }
            KongState::Running | KongState::Unknown => {}
        }
    }
    let waiting = waiting_for_start(plugin, wanted, observed, failure.is_some()).or(waiting);

    let word = match (&failure, stage) {
        (Some(_), _) => StepWord::Failed,
        (None, Stage::Enabled) if as_wanted => StepWord::Healthy,
        (None, Stage::Absent) if wanted.staged.is_empty() => StepWord::Absent,
        (None, Stage::Installed) if as_wanted => StepWord::Staged,
        _ => StepWord::Pending,
    };
    let drifted =
        observed.damaged.contains_key(plugin) || reconcile::undone(observed).any(|p| p == plugin);
    let word = if word == StepWord::Healthy && drifted {
        StepWord::Drifted
    } else {
        word
    };

    PluginStatus {
        grant: wanted.grant,
        stage,
        // A plugin that Kong runs without a proof must not count as removed either.
        loaded: proven.cloned().or_else(|| {
            (running && seen && wanted.enabled.is_none())
                .then(|| wanted.staged.first().cloned())
                .flatten()
        }),
        staged,
        preflighted: wanted
            .preflight
            .as_ref()
            .filter(|p| attempts.has_passed_step(plugin, wanted.grant, p, reconcile::how(wanted)))
            .cloned(),
        word,
        failure,
        waiting,
        old_workers: kong.facts.old_workers,
    }
}

/// Why the agent can do no more for an arranged plugin, if so. `failed`: it gave up on the present grant.
fn waiting_for_start(
    plugin: &PluginName,
    spec: &PluginSpec,
    observed: &NodeObservation,
    failed: bool,
) -> Option<Failure> {
    let release = observed.proven.listed.get(plugin)?;
    let enabled = spec.enabled.as_ref()?;
    let next = &observed.next_start;
    let version = &release.version;
    if !release.is(enabled) {
        let is_kept = failed && next.last_arranged(plugin) == Some(release.digest);
        let message = || {
            format!(
                "the node keeps {version}, because {} does not load there",
                enabled.version
            )
        };
        return is_kept.then(|| Failure::new(Code::FIX_KEPT, message()));
    }

    let is_down = observed.kong.facts.state == KongState::Down;
    let is_in_place =
        is_down && next.awaits(plugin) && !reconcile::undone(observed).any(|name| name == plugin);
    is_in_place.then(|| {
        Failure::new(
            Code::AWAITS_START,
            format!("Kong is not running; {version} is in place for its next start"),
        )
    })
}

#[cfg(test)]
mod tests {
    use kctl_shared::digest::Digest;
    use kctl_shared::spec::Grant;
    use kctl_shared::time::Timestamp;

    use super::*;

    #[test]
    fn a_wait_that_repeats_shows_during_a_try_and_during_a_repair() {
        let (plugin, release): (PluginName, _) = (
            "hello".parse().unwrap(),
            ReleaseRef::new("1.0.0", Digest::of(b"")),
        );
        let spec = crate::test_spec::enabling(&plugin, &release);
        let why = Failure::new(Code::DATABASE_UNREACHABLE, "Kong cannot reach its database");
        let mut attempts = Attempts::default();
        (0..2).for_each(|_| attempts.wait(&plugin, Grant::default(), why.clone(), Timestamp(0)));
        let waiting = |observed: &NodeObservation, doing| {
            compose(Some(&spec), observed, &attempts, doing).plugins[&plugin]
                .waiting
                .clone()
        };

        let mut observed = NodeObservation::default();
        observed.kong.facts.state = KongState::Running;
        let trying = Some((std::slice::from_ref(&plugin), StepWord::Configuring));
        assert_eq!(waiting(&observed, trying), Some(why.clone()));

        observed.proven.listed.insert(plugin.clone(), release);
        assert_eq!(waiting(&observed, None), Some(why));
        observed.proof_holds = true;
        assert_eq!(waiting(&observed, None), None);
    }
}
