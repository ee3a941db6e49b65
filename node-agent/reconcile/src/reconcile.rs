//! Decides what the agent does next: a pure function of the spec and the observed node.
//!
//! Level-triggered: it depends only on the present state, not on how the node got there. The
//! agent's loop executes the first action, observes, and calls this again.
//!
//! The spec is the desired state from the leader. A plugin is listed if Kong's `plugins`
//! setting names it. The proven list is the last one that Kong was seen to run, plus the changes
//! of `Arrange` since then. A link directory has links to the files of one such list.
//!
//! A change takes these actions, in this order:
//!
//! | Action | Effect |
//! |---|---|
//! | `Fetch` | Puts the files of a release on the node |
//! | `Preflight` | Tests the new list in a second, temporary Kong |
//! | `Drain` | Takes the node out of its load balancer, if the user has set commands in `[hooks]` |
//! | `Enact` | Edits kong.conf, reloads Kong, and checks that it runs the new list |
//! | `Undrain` | Brings the node back into its load balancer |
//! | `Delete` | Removes files that nothing needs any more |
//!
//! A Kong that is down cannot reload. Then `Arrange` puts the change into kong.conf for the next
//! start, and `Confirm` later records that Kong has started with it.
//!
//! `planner.rs` decides the next step of each plugin by itself. This file combines the steps, so
//! that plugins share preflights and reloads. Two cases are special:
//!
//! - Plugins that ship the same Lua module must all change in one reload if that module changes
//!   (`companions.rs`).
//! - A rescue, the rollback of a change that harms clients, comes first, and shares no reload with
//!   other changes.

mod abandon;
mod companions;
mod drain;
mod observation;
pub mod old_workers;
mod passive;
mod planner;
mod preflights;
pub mod rehearsals;
mod reload;

use kctl_protocol::spec::{KongState, NodeSpec, PluginSpec, Purpose};
use kctl_protocol::time::Timestamp;

use crate::action::{Action, Grants};
use crate::attempts::Attempts;
use crate::gateway::Preflight;
use companions::Choice;
pub use companions::Conflicts;
use drain::{must_drain_first, plan_drain, plan_undrain};
pub use observation::{AgentPolicy, DrainState, NodeObservation, dropped_from_conf};
pub(crate) use planner::PluginOnNode;
use reload::{choose_reload_batch, may_reload_now, plan_reload, retain_unblocked};

/// Returns the actions that are due, the most urgent first.
pub fn reconcile(
    spec: &NodeSpec,
    observed: &NodeObservation,
    attempts: &Attempts,
    now: Timestamp,
) -> Vec<Action> {
    if !observed.rollback_due {
        return plan_actions(spec, observed, attempts, now);
    }

    // A reload has failed, so `RollBack` must restore the proven list. But Kong may be unable to
    // start with that list too. So the actions that put a corrected release into kong.conf may run
    // before the rollback. All others wait.
    let mut actions = Vec::new();
    if is_down_with_proven_conf(observed) {
        actions = plan_actions(spec, observed, attempts, now);
        actions.retain(|action| {
            matches!(
                action,
                Action::Fetch { .. } | Action::Preflight { .. } | Action::Arrange { .. }
            )
        });
    }
    actions.push(Action::RollBack);
    actions
}

/// Whether Kong is down, and kong.conf names the link directory of `observed.proven`.
fn is_down_with_proven_conf(observed: &NodeObservation) -> bool {
    observed.kong.facts.state == KongState::Down
        && observed.kong.conf_link_dir == observed.proven.link_dir
}

/// Plans the actions that the spec asks for, regardless of a pending rollback.
fn plan_actions(
    spec: &NodeSpec,
    observed: &NodeObservation,
    attempts: &Attempts,
    now: Timestamp,
) -> Vec<Action> {
    // A user has put the node on hold, so its plugins must not change. It only leaves or joins its
    // load balancer.
    if let Some(hold) = &spec.hold {
        let action = if hold.drain {
            plan_drain(observed, Grants::new())
        } else {
            plan_undrain(observed)
        };
        return action.into_iter().collect();
    }

    if has_started_with_arranged_list(observed) {
        return vec![Action::Confirm];
    }
    // Without a leader, the agent itself rolls back a release that fails every request.
    if let Some(action) = abandon::plan(spec, observed, attempts, now) {
        return vec![action];
    }

    // A passive agent serves a command with `--local` that must change nothing.
    if passive::must_leave_kong_alone(spec, observed) {
        return passive::plan(spec, observed, attempts, now);
    }
    plan_plugin_actions(spec, observed, attempts, now)
}

/// Whether Kong now runs the list that `Arrange` put into kong.conf while it was down.
fn has_started_with_arranged_list(observed: &NodeObservation) -> bool {
    let runs_proven_list = observed.kong.facts.state == KongState::Running && observed.proof_holds;
    observed.next_start.is_awaited() && runs_proven_list
}

/// Decides for each plugin, and combines the decisions into one ordered list of actions.
fn plan_plugin_actions(
    spec: &NodeSpec,
    observed: &NodeObservation,
    attempts: &Attempts,
    now: Timestamp,
) -> Vec<Action> {
    let plugins: Vec<_> = spec
        .plugins
        .iter()
        .map(|(plugin, plugin_spec)| PluginOnNode::new(plugin, plugin_spec, observed))
        .collect();
    let mut actions = Vec::new();
    let mut awaiting_reload = Vec::new();
    for plugin in &plugins {
        match plugin.next_action(attempts, now) {
            // The reload is planned anew below, for several plugins together.
            Some(Action::Enact { .. }) => awaiting_reload.push(plugin),
            Some(action) => actions.extend(with_companions(action, spec, observed)),
            None => {}
        }
    }
    // Drop the plugins that wait for old workers to exit, or for a plugin that must share their
    // reload.
    retain_unblocked(&mut awaiting_reload, spec, observed);
    // A preflight with a rehearsal is slow, so rollbacks go before it.
    rehearsals::postpone_for_rollbacks(&mut actions, &awaiting_reload, spec);
    let mut actions = preflights::merge(actions, observed, attempts);

    // A rescue gets a reload of its own, so that no other change can make it fail.
    let is_rescue = |plugin: &&PluginOnNode<'_>| spec.purpose(plugin.name) == Purpose::Rescue;
    let has_rescue = awaiting_reload.iter().any(is_rescue);
    if has_rescue {
        awaiting_reload.retain(is_rescue);
    }

    if awaiting_reload.is_empty() {
        actions.extend(plan_undrain(observed));
    } else if may_reload_now(&awaiting_reload, spec, observed, now) {
        let batch = choose_reload_batch(&awaiting_reload, &plugins, spec, attempts);
        match plan_reload(&batch, observed, attempts) {
            // Only drain for now. A later call plans the reload again.
            Action::Enact { plugins, .. } if must_drain_first(observed, has_rescue) => {
                actions.extend(plan_drain(observed, plugins));
            }
            action => actions.push(action),
        }
    }

    if actions.is_empty() && can_delete_idle_link_dirs(observed) {
        actions.push(Action::DeleteIdleLinkDirs);
    }

    actions.sort_by_key(|action| rank(action, has_rescue));
    actions
}

/// A worker from before the last reload may still load from a directory that is otherwise unused.
fn can_delete_idle_link_dirs(observed: &NodeObservation) -> bool {
    observed.has_idle_link_dirs && observed.kong.facts.old_workers == 0
}

/// The order of actions. Cheap and harmless ones come first, so that a reload delays as little as
/// possible. Only a rollback, a rescue and the confirmation of a start come before them.
fn rank(action: &Action, has_rescue: bool) -> u8 {
    match action {
        Action::Abandon { .. } | Action::RollBack | Action::Confirm => 0,
        Action::Drain { .. } | Action::Enact { .. } if has_rescue => 0,
        Action::Fetch { .. } => 1,
        Action::Preflight { .. } => 2,
        Action::Drain { .. } | Action::Enact { .. } | Action::Arrange { .. } => 3,
        Action::Undrain => 4,
        Action::Delete { .. } => 5,
        Action::DeleteIdleLinkDirs => 6,
    }
}

/// Extends a `Preflight` or an `Arrange` of one plugin to its companions, the plugins that share a
/// changed Lua module with it. `Arrange` takes only their enabled releases. A preflight may also
/// take staged ones, which are on the node but not enabled yet.
///
/// Returns `None` if the action has to wait, because the node lacks the files of a companion.
fn with_companions(
    mut action: Action,
    spec: &NodeSpec,
    observed: &NodeObservation,
) -> Option<Action> {
    let (plugin, wanted, choice) = match &mut action {
        Action::Preflight {
            plugins, wanted, ..
        } => {
            // Preflights are merged later, so this one still has a single plugin.
            (plugins.keys().next()?, wanted, Choice::Staged)
        }
        Action::Arrange { plugin, wanted, .. } => (&*plugin, wanted, Choice::Enabled),
        _ => return Some(action),
    };
    let has_all_files = companions::add(wanted, plugin, choice, spec, observed).is_some();
    has_all_files.then_some(action)
}

/// Why an action runs for these plugins, such as a dry run or a rescue. The least urgent purpose
/// counts. [`Grants`] has the plugins of an action, each with the leader's permission to change it.
pub fn purpose(plugins: &Grants, spec: &NodeSpec) -> Purpose {
    let purposes = plugins.keys().map(|plugin| spec.purpose(plugin));
    purposes.min().unwrap_or_default()
}

/// How thorough a preflight the spec asks for.
pub fn preflight_level(spec: &PluginSpec) -> Preflight {
    if spec.boot {
        Preflight::Boot
    } else {
        Preflight::Parse
    }
}
