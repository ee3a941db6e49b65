//! Decides what the agent does next: a pure function of the spec and the observed node.
//!
//! Level-triggered: it depends only on the present state, not on how the node got there. The shell executes the first
//! action, observes, and calls this again.
//!
//! Plugins that wait for a scratch Kong or a reload share one. If that fails, each gets its own, to find the plugin that causes the
//! failure. Plugins that are in use but not listed are always added together, because Kong rejects a list that lacks
//! one of them. So are plugins whose shared module changes.
//!
//! After drift, the agent restores a changed kong.conf without a reload if Kong still runs the right plugins. Changed
//! files need a reload, because Kong may have loaded them.
#![deny(clippy::disallowed_methods)]

mod companions;
pub mod old_workers;
mod preflights;
mod round;

use std::collections::{BTreeMap, BTreeSet};

use kctl_shared::name::PluginName;
use kctl_shared::spec::{
    Failure, FoundPlugin, Grant, KongState, NodeSpec, Placement, PluginSpec, Purpose, ReleaseRef,
};
use kctl_shared::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::action::Action;
use crate::attempts::Attempts;
use crate::gateway::{KongObservation, Preflight, WantedPlugins};
use crate::next_start::NextStart;
use crate::takeovers::Takeovers;
use companions::Choice;
pub use companions::Conflicts;
use round::{Next, PluginRound};

/// The observed state of the node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeObservation {
    pub kong: KongObservation,
    /// Releases on the node, each with the method that placed it. Their files were synced and then hashed again.
    pub stored: BTreeMap<PluginName, BTreeSet<Placement>>,
    pub conflicts: Conflicts,
    /// The last proven configuration. The agent restores it when a new one fails.
    pub proven: WantedPlugins,
    /// The parts of `proven` that were arranged while Kong was down.
    pub next_start: NextStart,
    /// Whether the running Kong still matches `proven`.
    pub proof_holds: bool,
    /// A reload could not be proven, and the former configuration is not restored yet.
    pub rollback_due: bool,
    /// Plugins that this agent has ever listed. It leaves all other names in the directive alone.
    pub managed: BTreeSet<PluginName>,
    pub takeovers: Takeovers,
    /// Whether there are link directories that neither kong.conf, nor the prepared configuration, nor a proof
    /// names.
    pub idle_link_dirs: bool,
    /// What the agent did not remove because it was not its own, and a start from the fallback.
    pub notices: Vec<Failure>,
    /// Placements whose files no longer match the release.
    pub damaged: BTreeMap<PluginName, BTreeSet<Placement>>,
    /// Plugins whose files were changed by others and then restored. Kong may have loaded the changed files meanwhile.
    pub tainted: BTreeSet<PluginName>,
    pub last_reload: Option<Timestamp>,
    /// Plugins that are listed or loaded, but that others installed.
    pub found: Vec<FoundPlugin>,
    pub policy: AgentPolicy,
    pub traffic: DrainState,
    /// Why a hook failed a moment ago. The agent waits before it runs the hook again.
    pub hook_failure: Option<Failure>,
    /// What a restored cluster had enabled; see [`crate::ledger::LedgerState`].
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
    /// Whether to repair changes that others made to kctl's files and directives, or only report them.
    pub heal: bool,
    /// Whether hooks are configured that take the node out of its load balancer and bring it back.
    pub drains: bool,
    /// The agent changes Kong only during an operation, and to finish a rollback.
    pub is_passive: bool,
    /// A change waits while so many sets of old workers run.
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

pub fn reconcile(
    spec: &NodeSpec,
    observed: &NodeObservation,
    attempts: &Attempts,
    now: Timestamp,
) -> Vec<Action> {
    if observed.rollback_due {
        // The files are restored, but Kong may need a fix before it can start and end the rollback.
        let helps = |a: &Action| {
            matches!(
                a,
                Action::Fetch { .. } | Action::Preflight { .. } | Action::Arrange { .. }
            )
        };
        let fixes = is_ready_to_start(observed).then(|| follow(spec, observed, attempts, now));
        return fixes
            .into_iter()
            .flatten()
            .filter(helps)
            .chain([Action::RollBack])
            .collect();
    }
    follow(spec, observed, attempts, now)
}

/// Whether Kong is down, and kong.conf names the link directory of `observed.proven`.
fn is_ready_to_start(observed: &NodeObservation) -> bool {
    observed.kong.facts.state == KongState::Down
        && observed.kong.conf_link_dir == observed.proven.link_dir
}

fn follow(
    spec: &NodeSpec,
    observed: &NodeObservation,
    attempts: &Attempts,
    now: Timestamp,
) -> Vec<Action> {
    if let Some(hold) = &spec.hold {
        return drain(observed, hold.drain, BTreeMap::new())
            .into_iter()
            .collect();
    }

    if observed.next_start.is_awaited()
        && observed.kong.facts.state == KongState::Running
        && observed.proof_holds
    {
        return vec![Action::Confirm];
    }

    // Decide for each plugin. Those that need a reload are collected, so that they can share one.
    let rounds = spec.plugins.iter();
    let rounds: Vec<_> = rounds
        .map(|(plugin, spec)| PluginRound {
            plugin,
            spec,
            observed,
            attempts,
            now,
        })
        .collect();
    let mut actions = Vec::new();
    let mut turns = Vec::new();
    for round in &rounds {
        match round.next() {
            Some(Next::Now(action)) => actions.extend(with_companions(*action, spec, observed)),
            Some(Next::Turn) => turns.push(round),
            None => {}
        }
    }
    let mut actions = preflights::shared(actions, observed, attempts);
    turns.retain(|turn| old_workers::obstacle(turn.plugin, spec, observed).is_none());
    let ready: BTreeSet<_> = turns.iter().map(|turn| turn.plugin.clone()).collect();
    turns.retain(|turn| {
        turn.companions(spec)
            .is_some_and(|all| all.is_subset(&ready))
    });
    // A rescue shares its reload with no other change, which could fail it.
    let is_rescue = |turn: &&PluginRound<'_>| spec.purpose(turn.plugin) == Purpose::Rescue;
    let rescues = turns.iter().any(is_rescue);
    if rescues {
        turns.retain(is_rescue);
    }

    // Where the policy asks for it, drain the node before the reload. A rescue goes on if that fails.
    let must_drain = observed.policy.drains
        && observed.traffic != DrainState::Out
        && !(rescues && observed.hook_failure.is_some());
    match enact(&turns, &rounds, spec, observed, now) {
        Some(Action::Enact { plugins, .. }) if must_drain => {
            actions.extend(drain(observed, true, plugins));
        }
        Some(action) => actions.push(action),
        // Bring the node back only when no other plugin waits for a reload.
        None if turns.is_empty() => actions.extend(drain(observed, false, BTreeMap::new())),
        None => {}
    }

    // Delete unused link directories only when nothing else is due and no old worker may still load from them.
    if actions.is_empty() && observed.idle_link_dirs && observed.kong.facts.old_workers == 0 {
        actions.push(Action::DeleteIdleLinkDirs);
    }

    if observed.policy.is_passive
        && spec
            .plugins
            .values()
            .all(|plugin| plugin.operation.is_empty())
    {
        actions
            .retain(|action| matches!(action, Action::Delete { .. } | Action::DeleteIdleLinkDirs));
    }

    // Cheap and harmless actions first, so that a reload delays as little as possible. Only a rescue comes before them.
    actions.sort_by_key(|a| match a {
        Action::RollBack | Action::Confirm => 0,
        Action::Drain { .. } | Action::Enact { .. } if rescues => 0,
        Action::Fetch { .. } => 1,
        Action::Preflight { .. } => 2,
        Action::Drain { .. } | Action::Enact { .. } | Action::Arrange { .. } => 3,
        Action::Undrain => 4,
        Action::Delete { .. } => 5,
        Action::DeleteIdleLinkDirs => 6,
    });
    actions
}

/// `None` while the files of a companion are not there.
fn with_companions(
    mut action: Action,
    spec: &NodeSpec,
    observed: &NodeObservation,
) -> Option<Action> {
    match &mut action {
        Action::Preflight {
            plugins, wanted, ..
        } => companions::add(
            wanted,
            plugins.keys().next()?,
            Choice::Staged,
            spec,
            observed,
        )?,
        Action::Arrange { plugin, wanted, .. } => {
            companions::add(wanted, plugin, Choice::Enabled, spec, observed)?
        }
        _ => return Some(action),
    };
    Some(action)
}

/// Takes the node out of the load balancer, or brings it back once Kong serves. Does nothing without hooks.
fn drain(
    observed: &NodeObservation,
    out: bool,
    plugins: BTreeMap<PluginName, Grant>,
) -> Option<Action> {
    let wanted = if out { DrainState::Out } else { DrainState::In };
    if !observed.policy.drains || observed.traffic == wanted || observed.hook_failure.is_some() {
        return None;
    }
    if out {
        return Some(Action::Drain { plugins });
    }
    observed.kong.facts.is_healthy().then_some(Action::Undrain)
}

/// Makes one reload for all plugins that wait for one. Plugins that failed together are then tried one by one. Plugins
/// in use that are not listed always go together, even those that should wait longer, because Kong rejects any list
/// that lacks one of them.
fn enact(
    turns: &[&PluginRound<'_>],
    rounds: &[PluginRound<'_>],
    spec: &NodeSpec,
    observed: &NodeObservation,
    now: Timestamp,
) -> Option<Action> {
    let too_soon = observed
        .last_reload
        .is_some_and(|at| now.since(at) < observed.policy.reload_interval_ms);
    let goes_back = turns
        .iter()
        .any(|turn| spec.purpose(turn.plugin).goes_back());
    if (too_soon && !goes_back) || turns.is_empty() {
        return None;
    }
    let missing = || rounds.iter().filter(|r| r.is_missed());
    let alone = || {
        turns
            .iter()
            .filter(|t| t.attempts.must_go_alone(t.plugin, t.spec.grant))
    };
    let together: Vec<&PluginRound<'_>> =
        match alone().find(|t| t.is_missed()).or_else(|| alone().next()) {
            Some(one) if one.is_missed() => missing().collect(),
            Some(one) => vec![one],
            None => turns.iter().copied().chain(missing()).collect(),
        };
    let all: BTreeSet<_> = together
        .iter()
        .filter_map(|turn| turn.companions(spec))
        .flatten()
        .collect();
    let together = || rounds.iter().filter(|round| all.contains(round.plugin));

    let mut wanted = observed.proven.clone();
    wanted.link_dir = None;
    together().for_each(|turn| wanted.change(turn.plugin, turn.spec.enabled.as_ref()));
    for turn in together().filter(|turn| turn.gives_back()) {
        wanted.unlisted.remove(turn.plugin);
    }
    let plugins = together()
        .map(|t| (t.plugin.clone(), t.spec.grant))
        .collect();

    // A plugin may load only beside the others of its preflight.
    match together()
        .filter_map(|t| t.attempts.passed_only_with_others(t.plugin, &wanted))
        .max()
    {
        Some(how) => Some(Action::Preflight {
            plugins,
            wanted,
            how,
        }),
        None => Some(Action::Enact { plugins, wanted }),
    }
}

/// The purpose of an action for these plugins: that of the least urgent one.
pub fn purpose(plugins: &BTreeMap<PluginName, Grant>, spec: Option<&NodeSpec>) -> Purpose {
    spec.and_then(|spec| plugins.keys().map(|plugin| spec.purpose(plugin)).min())
        .unwrap_or_default()
}

/// How thorough a preflight the spec asks for.
pub fn how(spec: &PluginSpec) -> Preflight {
    if spec.boot {
        Preflight::Boot
    } else {
        Preflight::Parse
    }
}

/// Proven plugins that the next reload would drop, because others removed them, or the settings that they need,
/// from kong.conf.
pub fn undone(observed: &NodeObservation) -> impl Iterator<Item = &PluginName> {
    let kong = &observed.kong;
    let moved = kong.conf_link_dir != observed.proven.link_dir;
    let listed = |plugin: &PluginName| {
        kong.conf_plugins
            .as_ref()
            .is_none_or(|names| names.iter().any(|n| n == plugin.as_str()))
    };
    let given = |release: &ReleaseRef| {
        kong.conf_nginx
            .as_ref()
            .is_none_or(|nginx| release.sets().all(|s| nginx.contains(s)))
            && (release.runtime.is_lua() || kong.conf_servers.contains(&release.digest))
    };
    let readable = kong.conf_plugins.is_some();
    let proven = observed.proven.listed.iter();
    proven
        .filter(move |(plugin, release)| readable && (moved || !listed(plugin) || !given(release)))
        .map(|(plugin, _)| plugin)
}

/// Whether the plugin is neither listed nor about to be loaded through something that the agent did.
pub fn is_gone(plugin: &PluginName, spec: &PluginSpec, observed: &NodeObservation) -> bool {
    let attempts = Attempts::default();
    let round = PluginRound {
        plugin,
        spec,
        observed,
        attempts: &attempts,
        now: Timestamp(0),
    };
    round.is_foreign() || round.is_gone()
}

/// Whether the plugin is in the directive although this agent never added it.
pub fn is_foreign(plugin: &PluginName, spec: &PluginSpec, observed: &NodeObservation) -> bool {
    PluginRound {
        plugin,
        spec,
        observed,
        attempts: &Attempts::default(),
        now: Timestamp(0),
    }
    .is_foreign()
}

/// Whether the agent does not change the plugin, because its spec is older than the move of this node to this cluster.
pub fn is_held(plugin: &PluginName, spec: &PluginSpec, observed: &NodeObservation) -> bool {
    PluginRound {
        plugin,
        spec,
        observed,
        attempts: &Attempts::default(),
        now: Timestamp(0),
    }
    .is_held()
}

/// Whether the spec asks for no change of the plugin, but the node differs from what was proven.
pub fn needs_repair(plugin: &PluginName, spec: &PluginSpec, observed: &NodeObservation) -> bool {
    PluginRound {
        plugin,
        spec,
        observed,
        attempts: &Attempts::default(),
        now: Timestamp(0),
    }
    .needs_repair()
}
