//! Tests the agent's `reconcile` function against a model of a node, without Kong or files.
//!
//! A random history mixes changes of the spec, events from outside, and actions that succeed or
//! fail. Two properties must hold:
//!
//! - Safety: no action is ever dangerous, whatever has happened to the node.
//! - Convergence: once nothing is in the way any more, the node matches its spec.
//!
//! A *grant* is the control plane's permission to change a plugin. A *preflight* tests a list of
//! plugins in a scratch Kong. The *proven* list is the last one that Kong was seen to run.
//!
//! `Enact` reloads a running Kong, and `Arrange` edits kong.conf for one that is down. `Drain` and
//! `Undrain` run the hooks that take the node out of its load balancer and bring it back. `Confirm`
//! records that Kong has started with an arranged list. A *placement* is a release with its install
//! method.
//!
//! Each seed gives one history. A failure prints its seed, and `KCTL_SEED=N` runs only that one.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::collections::{BTreeMap, BTreeSet};

use kctl_protocol::codes::Code;
use kctl_protocol::digest::Digest;
use kctl_protocol::method::Method;
use kctl_protocol::name::{NodeId, PluginName};
use kctl_protocol::operation_id::OperationId;
use kctl_protocol::rehearsal::{Difference, DifferenceKind, RehearsalReport, Severity};
use kctl_protocol::spec::{
    Failure, Grant, HoldSpec, KongState, NodeSpec, Placement, PluginSpec, Purpose, ReleaseRef,
};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::action::Action;
use kctl_reconcile::attempts::Attempts;
use kctl_reconcile::gateway::Preflight;
use kctl_reconcile::reconcile::rehearsals::must_cancel;
use kctl_reconcile::reconcile::{AgentPolicy, DrainState, NodeObservation, reconcile};
use kctl_reconcile::wanted::WantedPlugins;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

const SEEDS: u64 = 2_000;
/// A node that has not settled after so many actions never will.
const MAX_SETTLING_ACTIONS: usize = 100;
const RELOAD_INTERVAL_MS: u64 = 700;
const MANAGED: [&str; 3] = ["alpha", "beta", "gamma"];
/// A plugin that a user has listed by hand. The spec may name it too, but kctl must not change it.
const FOREIGN: &str = "foreign";

fn plugin(name: &str) -> PluginName {
    PluginName::parse(name).unwrap()
}

fn release(name: &str, version: u8) -> ReleaseRef {
    let digest = Digest::of(format!("{name} {version}").as_bytes());
    ReleaseRef::new(format!("{version}.0.0"), digest)
}

fn methods() -> [Method; 4] {
    [
        Method::Store,
        Method::Luarocks {
            tree: None,
            make: false,
        },
        Method::Luarocks {
            tree: Some("/usr/local".into()),
            make: true,
        },
        Method::Path { dir: None },
    ]
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Success,
    Failure,
}

/// What a new spec asks for.
#[derive(Clone, Copy, PartialEq)]
enum SpecRequest {
    Preflight,
    Enable,
    FilesOnly,
    Remove,
}

/// The ways in which a reload fails.
#[derive(Clone, Copy)]
enum ReloadFailure {
    AgentKilledAfterEdit,
    RejectedBeforeReload,
    ProofFailsAfterReload,
    MustWait,
}

impl ReloadFailure {
    const ALL: [Self; 4] = [
        Self::AgentKilledAfterEdit,
        Self::RejectedBeforeReload,
        Self::ProofFailsAfterReload,
        Self::MustWait,
    ];
}

fn injected_failure() -> Failure {
    Failure::new(Code::parse("MADE_UP"), "for the test")
}

/// The model: the inputs of `reconcile`, which the actions change as they would change a real node.
struct Node {
    rng: StdRng,
    now: Timestamp,
    /// How many grants were given so far.
    grants: u64,
    spec: NodeSpec,
    observed: NodeObservation,
    attempts: Attempts,
    reloads: usize,
}

impl Node {
    fn new(seed: u64) -> Self {
        let names = |list: &[&str]| list.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        let policy = AgentPolicy {
            reload_interval_ms: RELOAD_INTERVAL_MS,
            // Every second node has hooks for its load balancer.
            drains: seed % 2 == 1,
            ..AgentPolicy::default()
        };
        let mut observed = NodeObservation {
            policy,
            ..NodeObservation::default()
        };
        observed.kong.facts.state = KongState::Running;
        observed.kong.conf_plugins = Some(names(&["bundled", FOREIGN]));
        observed.kong.prepared_plugins = observed.kong.conf_plugins.clone();
        observed.kong.loaded = Some(BTreeMap::from([(FOREIGN.to_owned(), None)]));
        let epoch = 1;
        let generation = 0;
        let spec = NodeSpec::empty(NodeId::parse("n1").unwrap(), epoch, generation);
        let rng = StdRng::seed_from_u64(seed);
        Self {
            rng,
            now: Timestamp(0),
            grants: 0,
            spec,
            observed,
            attempts: Attempts::default(),
            reloads: 0,
        }
    }

    fn new_grant(&mut self) -> Grant {
        self.grants += 1;
        Grant {
            index: self.grants,
            offset: 0,
        }
    }

    /// The control plane changes the spec of one plugin.
    fn change_spec(&mut self) {
        let name = if self.rng.random_bool(0.1) {
            FOREIGN
        } else {
            MANAGED[self.rng.random_range(0..MANAGED.len())]
        };
        let method = methods()[self.rng.random_range(0..4)].clone();
        let wanted = release(name, self.rng.random_range(1..=2)).with_method(method);
        let mut spec = PluginSpec {
            grant: self.new_grant(),
            ..PluginSpec::default()
        };
        let request = match self.rng.random_range(0..4) {
            0 => SpecRequest::Preflight,
            1 => SpecRequest::Enable,
            2 => SpecRequest::FilesOnly,
            _ => SpecRequest::Remove,
        };
        match request {
            SpecRequest::Preflight => {
                spec.preflight = Some(wanted.clone());
                spec.boot = self.rng.random_bool(0.5);
            }
            SpecRequest::Enable => spec.enabled = Some(wanted.clone()),
            SpecRequest::FilesOnly | SpecRequest::Remove => {}
        }
        if request != SpecRequest::Remove {
            // The node needs the files of the release, and in an upgrade also those of the former.
            spec.staged.insert(wanted);
            spec.staged
                .extend(self.observed.proven.listed.get(&plugin(name)).cloned());
        }
        self.spec.plugins.insert(plugin(name), spec);
    }

    /// An event from outside, such as a crash or an edit by hand.
    fn inject_event(&mut self) {
        match self.rng.random_range(0..9) {
            0 => self.observed.kong.facts.state = KongState::Down,
            1 => self.observed.kong.facts.state = KongState::Running,
            2 => self.observed.kong.facts.old_workers = 1,
            3 => self.observed.kong.facts.old_workers = 0,
            4 => self.observed.proof_holds = false,
            5 => self.drop_plugins_from_conf(),
            6 => self.damage_files(),
            7 if self.rng.random_bool(0.3) => self.toggle_hold(),
            7 => self.now = self.now.plus_ms(1_000),
            _ => self.change_plugins_in_use(),
        }
        // A failed hook is soon retried.
        if self.rng.random_bool(0.5) {
            self.observed.hook_failure = None;
        }
    }

    /// A person puts the node on hold, which stops all changes, or ends its hold.
    fn toggle_hold(&mut self) {
        self.spec.hold = match self.spec.hold {
            Some(_) => None,
            None => Some(HoldSpec {
                drain: self.rng.random_bool(0.5),
            }),
        };
    }

    /// A user removes kctl's plugins from kong.conf.
    fn drop_plugins_from_conf(&mut self) {
        if let Some(names) = &mut self.observed.kong.conf_plugins {
            names.retain(|name| !MANAGED.contains(&name.as_str()));
        }
    }

    /// A user edits the files of a release that kctl has installed.
    fn damage_files(&mut self) {
        let victim = self
            .observed
            .stored
            .iter()
            .flat_map(|(plugin, placements)| {
                placements.iter().map(move |placement| (plugin, placement))
            })
            .rfind(|(_, placement)| !matches!(placement.method, Method::Path { .. }));
        if let Some((plugin, placement)) = victim {
            let damaged = self.observed.damaged.entry(plugin.clone()).or_default();
            damaged.insert(placement.clone());
        }
    }

    /// Users create and delete plugin entities.
    fn change_plugins_in_use(&mut self) {
        let mut used = BTreeSet::new();
        for name in MANAGED {
            if self.rng.random_bool(0.5) {
                used.insert(name.to_owned());
            }
        }
        self.observed.kong.enabled_in_cluster = Some(used);
    }

    /// Checks that all actions that are due are safe, and returns the first.
    fn next_action(&self) -> Option<Action> {
        let actions = reconcile(&self.spec, &self.observed, &self.attempts, self.now);
        assert_eq!(
            actions,
            reconcile(&self.spec, &self.observed, &self.attempts, self.now),
            "not deterministic"
        );
        actions
            .iter()
            .for_each(|action| self.assert_is_safe(action));
        actions.into_iter().next()
    }

    /// Returns whether the placement was damaged.
    fn clear_damage(&mut self, plugin: &PluginName, placement: &Placement) -> bool {
        let Some(damaged) = self.observed.damaged.get_mut(plugin) else {
            return false;
        };
        let was_damaged = damaged.remove(placement);
        self.observed.damaged.retain(|_, all| !all.is_empty());
        was_damaged
    }

    /// The plugins that entities use, as far as they are known.
    fn in_use(&self) -> BTreeSet<String> {
        self.observed
            .kong
            .enabled_in_cluster
            .clone()
            .unwrap_or_default()
    }

    fn is_in_conf(&self, name: &PluginName) -> bool {
        self.observed
            .kong
            .conf_plugins
            .iter()
            .flatten()
            .any(|n| n == name.as_str())
    }

    /// Whether kong.conf or the prepared configuration lists the plugin.
    fn is_listed(&self, plugin: &PluginName) -> bool {
        let mut prepared = self.observed.kong.prepared_plugins.iter().flatten();
        self.is_in_conf(plugin) || prepared.any(|name| name == plugin.as_str())
    }

    fn is_running(&self) -> bool {
        self.observed.kong.facts.state == KongState::Running
    }

    fn has_files(&self, plugin: &PluginName, placement: &Placement) -> bool {
        self.observed
            .stored
            .get(plugin)
            .is_some_and(|stored| stored.contains(placement))
    }

    /// Checks what must hold of every action in every state.
    fn assert_is_safe(&self, action: &Action) {
        match action {
            Action::Delete { plugin, placement } => self.assert_delete_is_safe(plugin, placement),
            Action::Enact { wanted, plugins } => self.assert_reload_is_safe(plugins, wanted),
            Action::Preflight { wanted, .. } => {
                for (name, release) in &wanted.listed {
                    assert!(
                        self.has_files(name, &release.placement()),
                        "tries {name} without its files"
                    );
                }
            }
            Action::Arrange { plugin, wanted, .. } => {
                assert!(
                    !self.is_running(),
                    "edits for the next start of a Kong that runs"
                );
                assert_ne!(plugin.as_str(), FOREIGN);
                if let Some(release) = wanted.listed.get(plugin) {
                    assert!(
                        self.has_files(plugin, &release.placement()),
                        "lists {plugin} without its files"
                    );
                }
            }
            Action::Confirm => {
                assert!(self.is_running(), "confirms while Kong does not run");
                assert!(self.observed.proof_holds, "confirms without a proof");
            }
            Action::RollBack => assert!(self.observed.rollback_due),
            Action::Abandon { .. } => panic!("gives up a release without harm"),
            Action::Drain { .. } => {
                assert_ne!(self.observed.drain_state, DrainState::Out, "drains twice")
            }
            Action::Undrain => {
                assert_ne!(
                    self.observed.drain_state,
                    DrainState::In,
                    "undrains a node that already takes traffic"
                );
                assert!(self.is_running(), "undrains a Kong that does not run");
            }
            Action::Fetch { .. } | Action::DeleteIdleLinkDirs => {}
        }

        self.assert_need_not_wait(action);
    }

    /// Checks that no failed hook, hold or pending rollback forbids the action now.
    fn assert_need_not_wait(&self, action: &Action) {
        let is_hook = matches!(action, Action::Drain { .. } | Action::Undrain);
        let is_rollback = *action == Action::RollBack;
        if is_hook {
            assert!(
                self.observed.policy.drains,
                "calls a hook that is not configured"
            );
            assert_eq!(
                self.observed.hook_failure, None,
                "calls a hook that must wait"
            );
        }
        if self.spec.hold.is_some() {
            assert!(is_hook || is_rollback, "acts on a held node");
        }
        // Only a Kong that is down may get a fix before its rollback is done.
        if self.observed.rollback_due && !is_rollback {
            assert!(!self.is_running(), "continues before the rollback is done");
            assert!(
                !matches!(action, Action::Delete { .. }),
                "deletes before the rollback is done"
            );
        }
    }

    fn assert_delete_is_safe(&self, plugin: &PluginName, placement: &Placement) {
        let spec = &self.spec.plugins[plugin];
        let kong = &self.observed.kong;
        let proven = self
            .observed
            .proven
            .listed
            .get(plugin)
            .map(ReleaseRef::placement);
        let is_staged = spec
            .staged
            .iter()
            .any(|release| release.placement() == *placement);

        assert!(
            self.has_files(plugin, placement),
            "deletes a placement that does not exist"
        );
        assert!(!is_staged, "deletes a staged release");
        assert_ne!(
            proven.as_ref(),
            Some(placement),
            "deletes what is proven to run"
        );
        assert_eq!(kong.facts.old_workers, 0, "deletes under old workers");

        if spec.enabled.is_none() && plugin.as_str() != FOREIGN {
            assert!(!self.is_listed(plugin), "deletes what the directive names");
            if self.is_running()
                && let Some(loaded) = &kong.loaded
            {
                assert!(
                    !loaded.contains_key(plugin.as_str()),
                    "deletes what is loaded"
                );
            }
        }
    }

    fn assert_reload_is_safe(&self, plugins: &BTreeMap<PluginName, Grant>, wanted: &WantedPlugins) {
        assert!(self.is_running(), "reloads a Kong that does not run");
        let since = self.observed.last_reload.map(|at| self.now.since(at));
        assert!(
            since.is_none_or(|ms| ms >= RELOAD_INTERVAL_MS),
            "a reload {since:?} ms after another"
        );
        if self.observed.policy.drains {
            assert_eq!(
                self.observed.drain_state,
                DrainState::Out,
                "reloads a Kong that is in its load balancer"
            );
        }

        // After a shared failure, plugins share a reload only if Kong rejects a list without them.
        let has_failed_together = plugins
            .iter()
            .any(|(plugin, grant)| self.attempts.must_go_alone(plugin, *grant));
        if has_failed_together && plugins.len() != 1 {
            let are_all_required = plugins
                .keys()
                .all(|plugin| self.in_use().contains(plugin.as_str()) && !self.is_in_conf(plugin));
            assert!(are_all_required, "groups plugins that failed together");
        }

        for (name, release) in &wanted.listed {
            assert!(
                self.has_files(name, &release.placement()),
                "lists {name} without its files"
            );
        }
        let foreign = plugin(FOREIGN);
        assert!(!wanted.listed.contains_key(&foreign));
        assert!(!wanted.unlisted.contains(&foreign));
    }

    fn edit_conf(&mut self, wanted: &WantedPlugins) {
        let names = self.observed.kong.conf_plugins.as_mut().unwrap();
        names.retain(|name| !wanted.unlisted.iter().any(|plugin| plugin.as_str() == name));
        for plugin in wanted.listed.keys() {
            if !names.contains(&plugin.to_string()) {
                names.push(plugin.to_string());
            }
        }
    }

    fn edit_conf_and_load(&mut self, wanted: &WantedPlugins) {
        self.edit_conf(wanted);
        let kong = &mut self.observed.kong;
        kong.prepared_plugins = kong.conf_plugins.clone();
        let names = kong.conf_plugins.iter().flatten();
        kong.loaded = Some(names.map(|name| (name.clone(), None)).collect());
    }

    fn retry_all_later(&mut self, plugins: &BTreeMap<PluginName, Grant>) {
        for (plugin, grant) in plugins {
            self.attempts
                .retry_later(plugin, *grant, injected_failure(), self.now);
        }
    }

    /// Applies the effects of an action to the model.
    fn execute(&mut self, action: Action, outcome: Outcome) {
        let fails = outcome == Outcome::Failure;
        match action {
            Action::Fetch { plugin, grant, .. } if fails => {
                self.attempts
                    .retry_later(&plugin, grant, injected_failure(), self.now)
            }
            Action::Fetch {
                plugin,
                grant,
                release,
            } => {
                self.observed
                    .stored
                    .entry(plugin.clone())
                    .or_default()
                    .insert(release.placement());
                if self.clear_damage(&plugin, &release.placement()) {
                    self.observed.tainted.insert(plugin.clone());
                }
                self.attempts.succeed(&plugin, grant);
            }
            Action::Preflight { plugins, .. } if fails => {
                self.attempts
                    .record_failed_preflight(&plugins, &injected_failure());
            }
            Action::Preflight {
                plugins,
                wanted,
                how,
            } => self
                .attempts
                .record_passed_preflight(&plugins, &wanted, how),
            Action::Enact { plugins, wanted } => self.reload(&plugins, wanted, outcome),
            Action::Arrange { plugin, grant, .. } if fails => {
                self.attempts.fail(&plugin, grant, injected_failure())
            }
            Action::Arrange {
                plugin,
                grant,
                wanted,
            } => {
                self.edit_conf(&wanted);
                self.observed.next_start.record_arranged(
                    &plugin,
                    grant,
                    &wanted,
                    &mut self.attempts,
                );
                self.observed.managed.insert(plugin);
                self.observed.proven = wanted;
                self.observed.proof_holds = false;
                self.observed.rollback_due = false;
            }
            Action::Confirm => self.observed.next_start.confirm(),
            Action::Abandon { .. } => unreachable!("this node has no traffic"),
            Action::RollBack if fails => {}
            Action::RollBack => self.roll_back(),
            Action::Delete { plugin, placement } => {
                self.observed
                    .stored
                    .get_mut(&plugin)
                    .unwrap()
                    .remove(&placement);
                self.clear_damage(&plugin, &placement);
            }
            Action::DeleteIdleLinkDirs => self.observed.has_idle_link_dirs = false,
            Action::Drain { .. } | Action::Undrain if fails => {
                self.observed.drain_state = DrainState::Unsure;
                self.observed.hook_failure = Some(injected_failure());
                if let Action::Drain { plugins } = action {
                    self.retry_all_later(&plugins);
                }
            }
            Action::Drain { .. } => self.observed.drain_state = DrainState::Out,
            Action::Undrain => self.observed.drain_state = DrainState::In,
        }
    }

    /// Applies a reload to the model. A failed one fails in one of four random ways.
    fn reload(
        &mut self,
        plugins: &BTreeMap<PluginName, Grant>,
        wanted: WantedPlugins,
        outcome: Outcome,
    ) {
        self.observed.managed.extend(plugins.keys().cloned());
        self.observed.last_reload = Some(self.now);
        self.reloads += 1;

        // Kong accepts only a list with all plugins in use. Any other list always has to wait.
        let is_accepted = self.in_use().iter().all(|name| {
            let plugin = plugin(name);
            let stays_listed = self.is_in_conf(&plugin) && !wanted.unlisted.contains(&plugin);
            stays_listed || wanted.listed.contains_key(&plugin)
        });
        let possible_failures: &[ReloadFailure] = if is_accepted {
            &ReloadFailure::ALL
        } else {
            &[ReloadFailure::MustWait]
        };
        let kind_of_failure = *possible_failures.choose(&mut self.rng).unwrap();

        if is_accepted && outcome == Outcome::Success {
            self.edit_conf_and_load(&wanted);
            self.observed.proven = wanted;
            self.observed.proof_holds = true;
            for (plugin, grant) in plugins {
                self.observed.tainted.remove(plugin);
                self.attempts.succeed(plugin, *grant);
            }
            return;
        }
        match kind_of_failure {
            ReloadFailure::AgentKilledAfterEdit => self.edit_conf(&wanted),
            ReloadFailure::RejectedBeforeReload => {
                self.attempts.give_up(plugins, &injected_failure());
            }
            ReloadFailure::ProofFailsAfterReload => {
                self.edit_conf_and_load(&wanted);
                self.observed.proof_holds = false;
                self.observed.rollback_due = true;
                self.attempts.give_up(plugins, &injected_failure());
            }
            ReloadFailure::MustWait => self.retry_all_later(plugins),
        }
    }

    fn roll_back(&mut self) {
        let mut before = self.observed.proven.clone();
        before.unlisted = self
            .observed
            .managed
            .iter()
            .filter(|plugin| !before.listed.contains_key(*plugin))
            .cloned()
            .collect();
        self.edit_conf_and_load(&before);
        self.observed.proof_holds = true;
        self.observed.rollback_due = false;
    }

    /// Removes all obstacles. Soon there must be nothing left to do, and the node must match its
    /// spec.
    fn settle(&mut self) {
        self.observed.kong.facts.state = KongState::Running;
        self.observed.kong.facts.old_workers = 0;
        self.observed.hook_failure = None;
        self.spec.hold = None;
        // Entities use only plugins that the node should have.
        if let Some(used) = &mut self.observed.kong.enabled_in_cluster {
            used.retain(|name| {
                self.spec
                    .plugins
                    .get(&plugin(name))
                    .is_some_and(|spec| spec.enabled.is_some())
            });
        }
        // A new grant lets a failed plugin be tried again.
        for name in MANAGED {
            let grant = self.new_grant();
            self.spec.plugins.entry(plugin(name)).or_default().grant = grant;
        }

        self.reloads = 0;
        for _ in 0..MAX_SETTLING_ACTIONS {
            // This is longer than any pause before a retry.
            self.now = self.now.plus_ms(10_000);
            match self.next_action() {
                Some(action) => self.execute(action, Outcome::Success),
                None => {
                    assert!(self.reloads <= 1, "{} reloads for one spec", self.reloads);
                    return self.assert_matches_spec();
                }
            }
        }
        panic!("never settles: {:?}", self.next_action());
    }

    fn assert_matches_spec(&self) {
        for (name, spec) in self
            .spec
            .plugins
            .iter()
            .filter(|(name, _)| name.as_str() != FOREIGN)
        {
            let stored = self.observed.stored.get(name).cloned().unwrap_or_default();
            let staged: BTreeSet<Placement> =
                spec.staged.iter().map(ReleaseRef::placement).collect();
            assert_eq!(stored, staged, "files of {name}");
            assert_eq!(
                self.observed.proven.listed.get(name),
                spec.enabled.as_ref(),
                "proof of {name}"
            );
            assert_eq!(
                self.is_listed(name),
                spec.enabled.is_some(),
                "directive of {name}"
            );
        }
        assert_eq!(
            self.observed.drain_state,
            DrainState::In,
            "left out of its load balancer"
        );
        assert!(
            self.is_listed(&plugin(FOREIGN)),
            "what was listed by hand is gone"
        );
    }

    /// Runs a random history in which most steps are actions of the agent, and lets the node
    /// settle.
    fn run_history(&mut self) {
        for _ in 0..self.rng.random_range(1..60) {
            match self.rng.random_range(0..10) {
                0 => self.change_spec(),
                1 => self.inject_event(),
                _ => {
                    if let Some(action) = self.next_action() {
                        let outcome = if self.rng.random_bool(0.7) {
                            Outcome::Success
                        } else {
                            Outcome::Failure
                        };
                        self.execute(action, outcome);
                    }
                }
            }
        }
        self.settle();
    }
}

#[test]
fn actions_are_always_safe_and_every_node_matches_its_spec_in_the_end() {
    let only_seed = std::env::var("KCTL_SEED")
        .ok()
        .map(|seed| seed.parse::<u64>().unwrap());
    for seed in only_seed.map_or(0..SEEDS, |seed| seed..seed + 1) {
        let history = std::panic::catch_unwind(|| Node::new(seed).run_history());
        if let Err(cause) = history {
            eprintln!(
                "KCTL_SEED={seed} cargo test -p kctl-reconcile --test reconcile shows this \
                 history alone"
            );
            std::panic::resume_unwind(cause);
        }
    }
}

/// Kong rejects a list that lacks a plugin in use. So if two are missing, neither can be added
/// alone.
#[test]
fn missing_plugins_in_use_are_always_listed_together() {
    // Two plugins are in use and enabled in the spec, but not in kong.conf.
    let mut node = Node::new(0);
    let names = [plugin("alpha"), plugin("beta")];
    for name in &names {
        let wanted = release(name.as_str(), 1);
        let staged = BTreeSet::from([wanted.clone()]);
        let grant = node.new_grant();
        let spec = PluginSpec {
            grant,
            staged,
            enabled: Some(wanted),
            ..PluginSpec::default()
        };
        node.spec.plugins.insert(name.clone(), spec);
    }
    node.observed.kong.enabled_in_cluster = Some(names.iter().map(ToString::to_string).collect());

    // Their shared reload fails, which is not final yet.
    let plugins = run_until_reload(&mut node, &names);
    let is_final = node.attempts.give_up(&plugins, &injected_failure());
    assert!(!is_final, "each is to be tried by itself");

    // If one of them is waiting for a retry, the other neither waits for it nor goes without it.
    let (alpha, grant) = plugins.iter().next().unwrap();
    node.attempts.retry_later(
        alpha,
        *grant,
        injected_failure(),
        node.now.plus_ms(10 * RELOAD_INTERVAL_MS),
    );
    let retried_plugins = run_until_reload(&mut node, &names);

    // The second failure is final for both.
    let is_final = node.attempts.give_up(&retried_plugins, &injected_failure());
    assert!(is_final, "they cannot be parted any further");
    for (name, grant) in &retried_plugins {
        assert_eq!(
            node.attempts.failure(name, *grant),
            Some(&injected_failure())
        );
    }
    assert_eq!(node.next_action(), None);
}

#[test]
fn a_missing_plugin_in_use_is_listed_before_another_is_retried_alone() {
    let mut node = staged_node();
    pass_preflight(&mut node, &MANAGED);
    enable(&mut node, &["alpha", "beta"]);
    let plugins = run_until_reload(&mut node, &[plugin("alpha"), plugin("beta")]);
    node.attempts.give_up(&plugins, &injected_failure());

    enable(&mut node, &["gamma"]);
    node.observed.kong.enabled_in_cluster = Some(["gamma".to_owned()].into());
    run_until_reload(&mut node, &[plugin("gamma")]);
}

/// Executes actions until a reload is due, which must be for exactly `names`. Returns their grants.
fn run_until_reload(node: &mut Node, names: &[PluginName]) -> BTreeMap<PluginName, Grant> {
    loop {
        node.now = node.now.plus_ms(RELOAD_INTERVAL_MS);
        match node.next_action() {
            Some(Action::Enact { plugins, .. }) => {
                assert!(plugins.keys().eq(names), "{plugins:?} without the other");
                return plugins;
            }
            Some(action) => node.execute(action, Outcome::Success),
            None => panic!("nothing is done for what is missing"),
        }
    }
}

/// A node whose spec asks for a preflight of each of [`MANAGED`], and that has their files.
fn staged_node() -> Node {
    let mut node = Node::new(0);
    for name in MANAGED {
        let grant = node.new_grant();
        let wanted = release(name, 1);
        node.observed
            .stored
            .insert(plugin(name), [wanted.placement()].into());
        let staged = [wanted.clone()].into();
        let preflight = Some(wanted);
        let spec = PluginSpec {
            grant,
            staged,
            preflight,
            boot: true,
            ..PluginSpec::default()
        };
        node.spec.plugins.insert(plugin(name), spec);
    }
    node
}

/// Passes the next action, which must start a scratch Kong for these plugins.
fn pass_preflight(node: &mut Node, names: &[&str]) {
    let action = node.next_action().unwrap();
    let Action::Preflight {
        plugins,
        wanted,
        how: Preflight::Boot,
    } = &action
    else {
        panic!("{action:?}")
    };
    assert!(
        plugins
            .keys()
            .map(PluginName::as_str)
            .eq(names.iter().copied()),
        "{action:?}"
    );
    assert!(wanted.listed.keys().eq(plugins.keys()), "{action:?}");
    node.execute(action, Outcome::Success);
}

/// Changes the spec so that it enables the releases whose preflight it has asked for.
fn enable(node: &mut Node, names: &[&str]) {
    for name in names {
        let grant = node.new_grant();
        let spec = node.spec.plugins.get_mut(&plugin(name)).unwrap();
        spec.grant = grant;
        spec.enabled = spec.preflight.take();
        spec.boot = false;
    }
}

#[test]
fn a_shared_preflight_is_valid_only_for_a_shared_reload() {
    for enabled in [&MANAGED[..], &MANAGED[..2], &MANAGED[..1]] {
        let mut node = staged_node();
        pass_preflight(&mut node, &MANAGED);
        assert_eq!(node.next_action(), None);

        enable(&mut node, enabled);
        // A shorter list than the tested one needs its own preflight.
        if enabled.len() < MANAGED.len() {
            pass_preflight(&mut node, enabled);
        }
        let Some(Action::Enact { plugins, .. }) = node.next_action() else {
            panic!("no reload")
        };
        assert_eq!(plugins.len(), enabled.len());
    }
}

#[test]
fn after_a_shared_preflight_fails_the_plugin_that_kong_names_is_tried_alone() {
    let mut node = staged_node();
    let failure = Failure::new(
        Code::PREFLIGHT_FAILED,
        "kong/plugins/beta/handler.lua:1: boom",
    );
    // The shared preflight fails first, and then that of beta alone.
    for is_final in [false, true] {
        let Some(Action::Preflight { plugins, .. }) = node.next_action() else {
            panic!("no preflight")
        };
        assert_eq!(
            node.attempts.record_failed_preflight(&plugins, &failure),
            is_final
        );
    }

    pass_preflight(&mut node, &["alpha", "gamma"]);
    for (name, spec) in &node.spec.plugins {
        assert_eq!(
            node.attempts.failure(name, spec.grant).is_some(),
            name.as_str() == "beta"
        );
    }
}

#[test]
fn a_rehearsal_gives_way_to_an_undo_and_then_runs_again() {
    let mut node = staged_node();
    node.spec
        .rehearsals
        .insert(plugin("alpha"), Default::default());
    let began_under = node.spec.clone();
    let is_cancelled = |newer: &NodeSpec| must_cancel(&began_under.rehearsals, &began_under, newer);

    // An ordinary change of another plugin can wait.
    let grant = node.new_grant();
    node.spec.plugins.get_mut(&plugin("beta")).unwrap().grant = grant;
    assert!(!is_cancelled(&node.spec));

    node.spec.purposes.insert(plugin("beta"), Purpose::Return);
    assert!(is_cancelled(&node.spec));
    pass_preflight(&mut node, &["beta", "gamma"]);
    pass_preflight(&mut node, &["alpha"]);

    let mut withdrawn = began_under.clone();
    withdrawn.rehearsals.clear();
    assert!(is_cancelled(&withdrawn));

    let mut extended = began_under.clone();
    extended
        .rehearsals
        .insert(plugin("beta"), Default::default());
    assert!(is_cancelled(&extended));
}

#[test]
fn a_plugin_that_fails_a_shared_rehearsal_is_not_tried_alone() {
    let mut node = staged_node();
    let Some(Action::Preflight { plugins, .. }) = node.next_action() else {
        panic!("no preflight is due")
    };
    let mut report = RehearsalReport::default();
    report.differences.push(Difference {
        severity: Severity::Failure,
        kind: DifferenceKind::Error,
        place: "route pay".into(),
        request: "GET".into(),
        change: "200 → 500".into(),
        repeats: 0,
        assumptions: Vec::new(),
        command: String::new(),
    });
    node.attempts
        .record_failed_rehearsals(&plugins, &[(plugin("alpha"), report)].into());
    pass_preflight(&mut node, &["beta", "gamma"]);
    assert_eq!(node.next_action(), None);
}

#[test]
fn a_dry_run_does_not_let_a_passive_agent_change_kong() {
    let mut node = staged_node();
    node.observed.policy.is_passive = true;
    enable(&mut node, &["beta", "gamma"]);
    let alpha = plugin("alpha");
    node.spec.plugins.get_mut(&alpha).unwrap().operation = OperationId::new("dry");
    node.spec.purposes.insert(alpha, Purpose::DryRun);
    pass_preflight(&mut node, &["alpha"]);
    assert_eq!(node.next_action(), None);
}
