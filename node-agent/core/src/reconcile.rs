//! Decides what the agent does next: a pure function of the spec and the observed node.
//!
//! Level-triggered: it depends only on the present state, not on how the node got there. The
//! agent's loop executes the first action, observes, and calls this again.
//!
//! The *spec* is the desired state from the leader. A plugin is *listed* if Kong's `plugins`
//! setting names it. The *proven* list is the last one that Kong was seen to run. A *link
//! directory* has links to the files of one such list.
//!
//! A change takes these actions, in this order:
//!
//! | Action | Effect |
//! |---|---|
//! | `Fetch` | Puts the files of a release on the node |
//! | `Preflight` | Tests the new list in a second, temporary Kong |
//! | `Drain` | Takes the node out of its load balancer, if the user has set a command (*hook*) |
//! | `Enact` | Edits kong.conf, reloads Kong, and checks that it runs the new list |
//! | `Undrain` | Brings the node back into its load balancer |
//! | `Delete` | Removes files that nothing needs any more |
//!
//! A Kong that is down cannot reload. Then `Arrange` puts the change into kong.conf for the next
//! start, and `Confirm` later records that Kong has started with it.
//!
//! One planner for each plugin decides that plugin's next step. This file combines the steps, so
//! that plugins share preflights and reloads. Two cases are special:
//!
//! - *Companions* are plugins that ship the same Lua module. If that module changes, they must all
//!   change in one reload.
//! - A *rescue* is the rollback of a change that harms clients. It comes first, and shares no
//!   reload with other changes.

mod companions;
pub mod old_workers;
mod passive;
mod planner;
mod preflights;
pub mod rehearsals;

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::PluginName;
use kctl_shared::spec::{
    Failure, FoundPlugin, Grant, KongState, NodeSpec, Placement, PluginSpec, Purpose, ReleaseRef,
};
use kctl_shared::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::action::Action;
use crate::attempts::Attempts;
use crate::gateway::{KongObservation, Preflight};
use crate::next_start::NextStart;
use crate::takeovers::Takeovers;
use crate::wanted::WantedPlugins;
use companions::Choice;
pub use companions::Conflicts;
use planner::{NextStep, PluginPlanner};

/// The observed state of the node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeObservation {
    pub kong: KongObservation,
    /// Releases on the node, each with the method that placed it. Their files were synced and then
    /// hashed again.
    pub stored: BTreeMap<PluginName, BTreeSet<Placement>>,
    /// Stored releases that cannot be loaded together.
    pub conflicts: Conflicts,
    /// The last proven configuration. The agent restores it when a new one fails.
    pub proven: WantedPlugins,
    /// The releases of `proven` that were put into kong.conf while Kong was down.
    pub next_start: NextStart,
    /// Whether the running Kong still matches `proven`.
    pub proof_holds: bool,
    /// A reload could not be proven, and the former configuration is not restored yet.
    pub rollback_due: bool,
    /// Plugins that this agent has ever listed. It leaves all other names in the directive alone.
    pub managed: BTreeSet<PluginName>,
    /// Plugins that the user had listed before an operation made them kctl's.
    pub takeovers: Takeovers,
    /// Whether there are link directories that neither kong.conf, nor the prepared configuration,
    /// nor a proof names.
    pub has_idle_link_dirs: bool,
    /// Warnings for the status: a removal has left files of others, or Kong has started with
    /// exported plugins because the node had no spec.
    pub notices: Vec<Failure>,
    /// Placements whose files no longer match the release.
    pub damaged: BTreeMap<PluginName, BTreeSet<Placement>>,
    /// Plugins whose files were changed by others and then restored. Kong may have loaded the
    /// changed files meanwhile.
    pub tainted: BTreeSet<PluginName>,
    pub last_reload: Option<Timestamp>,
    /// Plugins that are listed or loaded, but that others installed.
    pub found: Vec<FoundPlugin>,
    pub policy: AgentPolicy,
    pub drain_state: DrainState,
    /// Why a hook failed a moment ago. The agent waits before it runs the hook again.
    pub hook_failure: Option<Failure>,
    /// Plugins to leave unchanged because the cluster was restored from a backup; see
    /// [`crate::ledger_state::LedgerState::held`]. Unrelated to `NodeSpec::hold`, which a user sets.
    pub held: BTreeMap<PluginName, Option<ReleaseRef>>,
    /// Why the agent no longer reloads Kong to repair it.
    pub repairs_stopped: Option<Failure>,
}

impl NodeObservation {
    fn has_stored(&self, plugin: &PluginName, release: &ReleaseRef) -> bool {
        self.stored
            .get(plugin)
            .is_some_and(|stored| stored.contains(&release.placement()))
    }
}

/// Whether the node is in its load balancer, according to the hooks that succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DrainState {
    #[default]
    In,
    /// A hook failed, or was interrupted.
    Unsure,
    Out,
}

/// Settings from the node's own configuration that control how the agent works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgentPolicy {
    /// Minimum milliseconds between two reloads. Restoring the former configuration does not wait.
    pub reload_interval_ms: u64,
    /// Whether to repair changes that others made to kctl's files and directives, or only report
    /// them.
    pub heal: bool,
    /// Whether hooks are configured that take the node out of its load balancer and bring it back.
    pub drains: bool,
    /// The agent changes Kong only during an operation, and to finish a rollback.
    pub is_passive: bool,
    /// A change waits while the workers of this many earlier reloads still finish their requests.
    pub max_old_sets: usize,
}

impl Default for AgentPolicy {
    fn default() -> Self {
        Self {
            reload_interval_ms: 0,
            heal: true,
            drains: false,
            is_passive: false,
            max_old_sets: 4,
        }
    }
}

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

    // A rollback is due. If Kong is down, it may need a fixed release before it can start and so
    // end the rollback. Allow only the actions that lead to such a fix.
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
            let no_waiting_changes = BTreeMap::new();
            plan_drain(observed, no_waiting_changes)
        } else {
            plan_undrain(observed)
        };
        return action.into_iter().collect();
    }

    // Kong has started with releases that were put into kong.conf while it was down.
    if observed.next_start.is_awaited()
        && observed.kong.facts.state == KongState::Running
        && observed.proof_holds
    {
        return vec![Action::Confirm];
    }

    if passive::must_leave_kong_alone(spec, observed) {
        return passive::plan(spec, observed, attempts, now);
    }
    plan_plugin_actions(spec, observed, attempts, now)
}

/// Decides for each plugin, and combines the decisions into one ordered list of actions.
fn plan_plugin_actions(
    spec: &NodeSpec,
    observed: &NodeObservation,
    attempts: &Attempts,
    now: Timestamp,
) -> Vec<Action> {
    // Decide for each plugin. Those that need a reload are collected, so that they can share one.
    let planners: Vec<_> = spec
        .plugins
        .iter()
        .map(|(plugin, spec)| PluginPlanner {
            plugin,
            spec,
            observed,
            attempts,
            now,
        })
        .collect();
    let mut immediate_actions = Vec::new();
    let mut awaiting_reload = Vec::new();
    for planner in &planners {
        match planner.next_step() {
            Some(NextStep::Now(action)) => {
                immediate_actions.extend(with_companions(*action, spec, observed));
            }
            Some(NextStep::Reload) => awaiting_reload.push(planner),
            None => {}
        }
    }
    retain_unblocked(&mut awaiting_reload, spec, observed);
    // A preflight that also sends test requests (a rehearsal) is slow, so rollbacks go before it.
    rehearsals::postpone_for_way_back(&mut immediate_actions, &awaiting_reload, spec);
    let mut actions = preflights::merge(immediate_actions, observed, attempts);

    // A rescue gets a reload of its own, so that no other change can make it fail.
    let is_rescue = |planner: &&PluginPlanner<'_>| spec.purpose(planner.plugin) == Purpose::Rescue;
    let has_rescue = awaiting_reload.iter().any(is_rescue);
    if has_rescue {
        awaiting_reload.retain(is_rescue);
    }

    if awaiting_reload.is_empty() {
        actions.extend(plan_undrain(observed));
    } else if may_reload_now(&awaiting_reload, spec, observed, now) {
        let batch = choose_reload_batch(&awaiting_reload, &planners, spec);
        match plan_reload(&batch, observed) {
            // Only drain for now. A later call plans the reload again.
            Action::Enact { plugins, .. } if must_drain_first(observed, has_rescue) => {
                actions.extend(plan_drain(observed, plugins));
            }
            action => actions.push(action),
        }
    }

    // Delete unused link directories only when nothing else is due and no old worker may still load
    // from them.
    if actions.is_empty() && observed.has_idle_link_dirs && observed.kong.facts.old_workers == 0 {
        actions.push(Action::DeleteIdleLinkDirs);
    }

    actions.sort_by_key(|action| rank(action, has_rescue));
    actions
}

/// Whether the node still has to leave its load balancer before a reload. A rescue goes on if the
/// hook for that has failed.
fn must_drain_first(observed: &NodeObservation, has_rescue: bool) -> bool {
    let skips_drain = has_rescue && observed.hook_failure.is_some();
    observed.policy.drains && observed.drain_state != DrainState::Out && !skips_drain
}

/// Drops the plugins that must wait for the workers of earlier reloads to exit. Then drops those
/// with a companion that is not ready for the reload.
fn retain_unblocked(
    awaiting_reload: &mut Vec<&PluginPlanner<'_>>,
    spec: &NodeSpec,
    observed: &NodeObservation,
) {
    awaiting_reload
        .retain(|planner| old_workers::find_obstacle(planner.plugin, spec, observed).is_none());
    let ready_plugins: BTreeSet<_> = awaiting_reload
        .iter()
        .map(|planner| planner.plugin.clone())
        .collect();
    awaiting_reload.retain(|planner| {
        // The companions are `None` while the node lacks the files of one of them.
        planner
            .companions(spec)
            .is_some_and(|companions| companions.is_subset(&ready_plugins))
    });
}

/// The order of actions. Cheap and harmless ones come first, so that a reload delays as little as
/// possible. Only a rescue comes before them.
fn rank(action: &Action, has_rescue: bool) -> u8 {
    match action {
        Action::RollBack | Action::Confirm => 0,
        Action::Drain { .. } | Action::Enact { .. } if has_rescue => 0,
        Action::Fetch { .. } => 1,
        Action::Preflight { .. } => 2,
        Action::Drain { .. } | Action::Enact { .. } | Action::Arrange { .. } => 3,
        Action::Undrain => 4,
        Action::Delete { .. } => 5,
        Action::DeleteIdleLinkDirs => 6,
    }
}

/// Adds the releases that the spec enables for the plugin's companions to an action. A preflight
/// may also use releases that are not enabled yet. Returns `None` if the action has to wait,
/// because the files of a companion are not on the node yet.
fn with_companions(
    mut action: Action,
    spec: &NodeSpec,
    observed: &NodeObservation,
) -> Option<Action> {
    match &mut action {
        Action::Preflight {
            plugins, wanted, ..
        } => {
            // Preflights are merged later, so this one still has a single plugin.
            let plugin = plugins.keys().next()?;
            companions::add(wanted, plugin, Choice::Staged, spec, observed)?;
        }
        Action::Arrange { plugin, wanted, .. } => {
            companions::add(wanted, plugin, Choice::Enabled, spec, observed)?;
        }
        _ => {}
    }
    Some(action)
}

/// Plans to take the node out of its load balancer. `plugins` are the changes that wait for that.
fn plan_drain(observed: &NodeObservation, plugins: BTreeMap<PluginName, Grant>) -> Option<Action> {
    is_hook_due(observed, DrainState::Out).then_some(Action::Drain { plugins })
}

/// Plans to bring the node back into its load balancer, once Kong serves.
fn plan_undrain(observed: &NodeObservation) -> Option<Action> {
    let is_due = is_hook_due(observed, DrainState::In) && observed.kong.facts.is_healthy();
    is_due.then_some(Action::Undrain)
}

/// Whether a hook should run now to reach `target`. A hook that has just failed pauses first.
fn is_hook_due(observed: &NodeObservation, target: DrainState) -> bool {
    observed.policy.drains && observed.drain_state != target && observed.hook_failure.is_none()
}

/// Whether the interval since the last reload has passed. The return to a former release does not
/// wait for it.
fn may_reload_now(
    awaiting_reload: &[&PluginPlanner<'_>],
    spec: &NodeSpec,
    observed: &NodeObservation,
    now: Timestamp,
) -> bool {
    let has_interval_passed = observed
        .last_reload
        .is_none_or(|at| now.since(at) >= observed.policy.reload_interval_ms);
    let goes_back = awaiting_reload
        .iter()
        .any(|planner| spec.purpose(planner.plugin).goes_back());
    has_interval_passed || goes_back
}

/// Plans one reload for the plugins in `batch`, or the preflight that it still needs.
fn plan_reload(batch: &[&PluginPlanner<'_>], observed: &NodeObservation) -> Action {
    // The new list is the proven one with the batch's changes. It has no link directory yet.
    let mut plugins = BTreeMap::new();
    let mut wanted = observed.proven.clone();
    wanted.link_dir = None;
    for planner in batch {
        plugins.insert(planner.plugin.clone(), planner.spec.grant);
        wanted.change(planner.plugin, planner.spec.enabled.as_ref());
        // kctl had replaced the user's own copy of the plugin, and that is being rolled back. Keep
        // the name in kong.conf, so that Kong loads the user's copy again.
        if planner.gives_back() {
            wanted.unlisted.remove(planner.plugin);
        }
    }

    // A plugin that has passed a shared preflight may depend on the other plugins of that test. If
    // this reload lacks one of them, test again, as thoroughly as any plugin of the batch needs.
    let preflight = batch
        .iter()
        .filter_map(|planner| {
            planner
                .attempts
                .find_preflight_to_repeat(planner.plugin, &wanted)
        })
        .max();
    match preflight {
        Some(how) => Action::Preflight {
            plugins,
            wanted,
            how,
        },
        None => Action::Enact { plugins, wanted },
    }
}

/// Chooses the plugins of the next reload, including their companions.
///
/// - Usually the batch has all plugins that wait for a reload.
/// - Plugins whose shared change has failed are retried one at a time, to find the cause.
/// - A *required* plugin has configurations in Kong but is not listed. Kong rejects any list that
///   lacks one, so all required plugins go together, even after a failure.
fn choose_reload_batch<'a>(
    awaiting_reload: &[&'a PluginPlanner<'a>],
    planners: &'a [PluginPlanner<'a>],
    spec: &NodeSpec,
) -> Vec<&'a PluginPlanner<'a>> {
    let required = planners
        .iter()
        .filter(|planner| planner.is_required_but_unlisted());
    let failed_together: Vec<_> = awaiting_reload
        .iter()
        .filter(|planner| {
            planner
                .attempts
                .must_go_alone(planner.plugin, planner.spec.grant)
        })
        .collect();

    let has_required_failed = failed_together
        .iter()
        .any(|planner| planner.is_required_but_unlisted());
    let batch: Vec<&PluginPlanner<'_>> = if has_required_failed {
        required.collect()
    } else if let Some(first_failed) = failed_together.first() {
        vec![first_failed]
    } else {
        awaiting_reload.iter().copied().chain(required).collect()
    };

    // The companions of a plugin include the plugin itself.
    let names: BTreeSet<_> = batch
        .iter()
        .filter_map(|planner| planner.companions(spec))
        .flatten()
        .collect();
    planners
        .iter()
        .filter(|planner| names.contains(planner.plugin))
        .collect()
}

/// The purpose of an action for these plugins: that of the least urgent one.
pub fn purpose(plugins: &BTreeMap<PluginName, Grant>, spec: Option<&NodeSpec>) -> Purpose {
    spec.and_then(|spec| plugins.keys().map(|plugin| spec.purpose(plugin)).min())
        .unwrap_or_default()
}

/// How thorough a preflight the spec asks for.
pub fn preflight_level(spec: &PluginSpec) -> Preflight {
    if spec.boot {
        Preflight::Boot
    } else {
        Preflight::Parse
    }
}

/// Proven plugins that the next reload would drop, because others removed them, or the settings
/// that they need, from kong.conf.
pub fn dropped_from_conf(observed: &NodeObservation) -> impl Iterator<Item = &PluginName> {
    observed
        .proven
        .listed
        .iter()
        .filter(|(plugin, release)| is_missing_in_conf(plugin, release, observed))
        .map(|(plugin, _)| plugin)
}

/// Whether kong.conf lacks something that a proven release needs. False if the file is unreadable.
fn is_missing_in_conf(
    plugin: &PluginName,
    release: &ReleaseRef,
    observed: &NodeObservation,
) -> bool {
    let kong = &observed.kong;
    let Some(names) = &kong.conf_plugins else {
        return false;
    };
    let has_link_dir = kong.conf_link_dir == observed.proven.link_dir;
    let has_name = names.iter().any(|name| name == plugin.as_str());
    let has_nginx_settings = kong.conf_nginx.as_ref().is_none_or(|nginx| {
        release
            .applied_nginx_settings()
            .all(|setting| nginx.contains(setting))
    });
    let has_server = release.runtime.is_lua() || kong.conf_servers.contains(&release.digest);
    !(has_link_dir && has_name && has_nginx_settings && has_server)
}

/// Whether the agent has nothing left to unload: the plugin is neither listed nor about to be
/// loaded, or others have listed it.
pub fn is_gone(plugin: &PluginName, spec: &PluginSpec, observed: &NodeObservation) -> bool {
    ask_planner(plugin, spec, observed, |planner| {
        planner.is_foreign() || planner.is_gone()
    })
}

/// Whether the plugin is listed although this agent never added it.
pub fn is_foreign(plugin: &PluginName, spec: &PluginSpec, observed: &NodeObservation) -> bool {
    ask_planner(plugin, spec, observed, |planner| planner.is_foreign())
}

/// Whether the agent leaves the plugin unchanged, because the cluster was restored from a backup
/// and its spec may be out of date.
pub fn is_held(plugin: &PluginName, spec: &PluginSpec, observed: &NodeObservation) -> bool {
    ask_planner(plugin, spec, observed, |planner| {
        planner.is_held_after_restore()
    })
}

/// Whether the spec asks for no change of the plugin, but the node differs from what was proven.
pub fn needs_repair(plugin: &PluginName, spec: &PluginSpec, observed: &NodeObservation) -> bool {
    ask_planner(plugin, spec, observed, |planner| planner.needs_repair())
}

/// Evaluates a predicate that depends neither on past attempts nor on the time.
fn ask_planner(
    plugin: &PluginName,
    spec: &PluginSpec,
    observed: &NodeObservation,
    predicate: impl FnOnce(&PluginPlanner<'_>) -> bool,
) -> bool {
    predicate(&PluginPlanner {
        plugin,
        spec,
        observed,
        attempts: &Attempts::default(),
        now: Timestamp(0),
    })
}
