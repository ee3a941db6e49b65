//! The model's record of what each command has changed, and what `kctl undo` makes of a change.
//!
//! An undo restores what the change has replaced, and keeps everything else. If a later change has
//! replaced the same release or field, kctl must reject the undo.

use std::collections::{BTreeMap, BTreeSet};

use super::{Config, Configs, KEPT_REVISIONS, Model, Plugin, Release, Revision, Route};

/// How many changes kctl keeps, with the revisions of configurations that their undo needs.
pub const KEPT_CHANGES: usize = 50;

/// What kctl manages at one moment.
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    pub releases: BTreeMap<Plugin, Release>,
    /// With those of removed plugins, which an undo brings back.
    pub configs: Configs,
}

impl State {
    fn release(&self, plugin: Plugin) -> Option<Release> {
        self.releases.get(&plugin).copied()
    }

    pub fn has_extra(&self) -> bool {
        self.release(Plugin::Main)
            .is_some_and(|release| release.has_extra)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    Forward,
    /// It has failed or was aborted.
    RolledBack,
    Undo,
    /// An undo that has ended harm.
    Rescue,
}

#[derive(Clone, Debug)]
pub struct Change {
    /// Counts from 1, as in `kctl history`.
    pub id: usize,
    pub kind: Kind,
    pub before: State,
    pub after: State,
    /// The change that this one has taken back as a whole.
    undoes: Option<usize>,
    /// It has also written the [shared](super::shared) configuration, which the states lack.
    pub(super) is_shared: bool,
}

impl Change {
    fn edits(&self, route: Route) -> bool {
        self.before.configs.get(&route) != self.after.configs.get(&route)
    }

    fn configures(&self, plugin: Plugin) -> bool {
        plugin.routes().any(|route| self.edits(route))
    }

    fn replaces_release(&self, plugin: Plugin) -> bool {
        self.before.release(plugin) != self.after.release(plugin)
    }

    fn adds_or_removes(&self, plugin: Plugin) -> bool {
        self.before.release(plugin).is_some() != self.after.release(plugin).is_some()
    }

    fn plugins(&self) -> BTreeSet<Plugin> {
        let all = Plugin::ALL.iter().copied();
        all.filter(|plugin| self.replaces_release(*plugin) || self.configures(*plugin))
            .collect()
    }
}

/// Why kctl must reject an undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rejection {
    Conflict,
    ReturnsToHarm,
    NothingToUndo,
    Forgotten,
}

#[derive(Debug, PartialEq)]
pub enum Verdict {
    Restores(State),
    Rejected(Rejection),
    /// kctl's promises allow both.
    Uncertain,
}

impl Model {
    pub fn state(&self) -> State {
        let installed = Plugin::ALL
            .iter()
            .filter_map(|plugin| self.installed(*plugin));
        State {
            releases: installed.map(|release| (release.plugin, release)).collect(),
            configs: self.configs.clone(),
        }
    }

    /// Records the change that has led from `before` to the present state.
    pub(super) fn record(&mut self, kind: Kind, mut before: State, undoes: Option<usize>) {
        let after = self.state();
        // A new install starts without the configurations that the plugin had before its removal.
        if kind == Kind::Forward {
            for plugin in after.releases.keys() {
                if before.release(*plugin).is_none() {
                    before.configs.retain(|route, _| route.plugin() != *plugin);
                }
            }
        }
        let id = self.changes.len() + 1;
        self.changes.push(Change {
            id,
            kind,
            before,
            after,
            undoes,
            is_shared: false,
        });
    }

    /// Takes back change `id`, for which the verdict must be [`Verdict::Restores`].
    pub(super) fn undo_change(&mut self, id: usize) {
        let state = self.revert(&self.changes[id - 1], Plugin::ALL).unwrap();
        self.restore(state, Kind::Undo, Some(id));
    }

    /// The last change of the main plugin's release, if it did nothing else and has a harmless
    /// undo.
    pub fn find_release_change(&self) -> Option<usize> {
        let mut changes = self.changes.iter();
        let change = changes.rfind(|change| change.replaces_release(Plugin::Main))?;
        let former = change.before.release(Plugin::Main)?;
        let is_only_release = change.plugins() == [Plugin::Main].into()
            && !change.configures(Plugin::Main)
            && !change.is_shared;
        let is_kept = change.id + KEPT_CHANGES > self.changes.len();
        (is_only_release && is_kept && former.flaw.is_none()).then_some(change.id)
    }

    /// The change that first installed the main plugin, if the model can predict a return to it.
    pub fn find_first_install(&self) -> Option<usize> {
        let history = self.history(Plugin::Main);
        let is_kept = self.changes_at_prune == 0
            && history.len() <= KEPT_REVISIONS
            && self.changes.len() < KEPT_CHANGES;
        let was_removed = history.iter().any(|revision| revision.release().is_none());
        let has_set_extra = self.changes.iter().any(|change| {
            let mut configs = change.after.configs.values();
            configs.any(|config| config.extra.is_some())
        });
        let mut changes = self.changes.iter();
        let first = changes.find(|change| change.replaces_release(Plugin::Main))?;
        let has_other_release = first.after.release(Plugin::Main) != self.release();
        (is_kept && !was_removed && !has_set_extra && has_other_release).then_some(first.id)
    }

    /// Gives the main plugin the release and the configurations that it had after change `id`.
    pub(super) fn return_to(&mut self, id: usize) {
        let target = &self.changes[id - 1].after;
        let mut state = self.state();
        state
            .releases
            .insert(Plugin::Main, target.releases[&Plugin::Main]);
        for route in Plugin::Main.routes() {
            state.configs.remove(&route);
            state.configs.extend(
                target
                    .configs
                    .get(&route)
                    .map(|config| (route, config.clone())),
            );
        }
        self.restore(state, Kind::Undo, None);
    }

    /// Takes the harmful change back: all of it, or in a conflict only the plugin that throws.
    pub(super) fn fix_harm(&mut self) {
        let id = self.latent_change.take().unwrap();
        let harmful = &self.changes[id - 1];
        let (state, undoes) = match self.revert(harmful, Plugin::ALL) {
            Some(state) => (state, Some(id)),
            None => (self.revert(harmful, &[Plugin::Left]).unwrap(), None),
        };
        self.restore(state, Kind::Rescue, undoes);
    }

    fn restore(&mut self, state: State, kind: Kind, undoes: Option<usize>) {
        let before = self.state();
        for &plugin in Plugin::ALL {
            let release = state.release(plugin);
            if release != before.release(plugin) {
                self.add_revision(
                    plugin,
                    release.map_or(Revision::Removed, Revision::Installed),
                );
            }
        }
        self.configs = state.configs;
        self.record(kind, before, undoes);
    }

    pub fn can_undo_newest(&self) -> bool {
        self.changes
            .last()
            .is_some_and(|newest| self.can_undo(newest))
    }

    fn can_undo(&self, change: &Change) -> bool {
        matches!(self.judge_undo(change), Verdict::Restores(_))
    }

    /// Chooses a change before the newest whose undo must succeed.
    pub fn choose_older_change(&self) -> Option<usize> {
        let older = self.changes.iter().rev().skip(1);
        self.choose(
            older
                .filter(|change| self.can_undo(change))
                .map(|change| change.id),
        )
    }

    /// Chooses a change whose undo kctl must reject. Each reason is equally likely.
    pub fn choose_rejected_change(&self) -> Option<(Rejection, usize)> {
        let mut newest_by_reason = BTreeMap::new();
        for change in &self.changes {
            if let Verdict::Rejected(reason) = self.judge_undo(change) {
                newest_by_reason.insert(reason, change.id);
            }
        }
        self.choose(newest_by_reason)
    }

    pub fn judge_undo(&self, change: &Change) -> Verdict {
        let later = self.list_later_changes(change);
        let is_undone = later
            .last()
            .is_some_and(|last| last.undoes == Some(change.id));
        let reason = match change.kind {
            _ if change.id + KEPT_CHANGES <= self.changes.len() => Rejection::Forgotten,
            Kind::Rescue => Rejection::ReturnsToHarm,
            Kind::RolledBack => Rejection::NothingToUndo,
            _ if is_undone => Rejection::NothingToUndo,
            _ if change.is_shared || self.is_uncertain(change, &later) => {
                return Verdict::Uncertain;
            }
            _ if would_remove_later_configs(change, &later) => Rejection::Conflict,
            _ => match self.revert(change, Plugin::ALL) {
                None => Rejection::Conflict,
                Some(state) => return Verdict::Restores(state),
            },
        };
        Verdict::Rejected(reason)
    }

    /// The changes after `change` that share a plugin with it.
    fn list_later_changes(&self, change: &Change) -> Vec<&Change> {
        let plugins = change.plugins();
        self.changes[change.id..]
            .iter()
            .filter(|later| !later.plugins().is_disjoint(&plugins))
            .collect()
    }

    fn is_uncertain(&self, change: &Change, later: &[&Change]) -> bool {
        let may_be_partly_undone = drop_undone(later)
            .iter()
            .any(|other| other.kind != Kind::Forward);
        let may_lack_release = change.before.releases != change.after.releases
            && (change.id <= self.changes_at_prune || later.len() + 2 > KEPT_REVISIONS);
        let has_uncertain_plugin = change.plugins().into_iter().any(|plugin| {
            self.is_partly_restored(change, plugin)
                || later.iter().any(|other| other.adds_or_removes(plugin))
        });
        may_be_partly_undone
            || may_lack_release
            || has_uncertain_plugin
            || self.meets_dropped_value(change)
    }

    /// Whether a later change happens to have restored the plugin's release or one of its values.
    fn is_partly_restored(&self, change: &Change, plugin: Plugin) -> bool {
        let has_former_release = change.replaces_release(plugin)
            && change.before.release(plugin) == self.installed(plugin);
        let has_former_value = plugin.routes().any(|route| {
            let [before, after, now] =
                [&change.before.configs, &change.after.configs, &self.configs]
                    .map(|configs| configs.get(&route).cloned().unwrap_or_default());
            (before.key != after.key && now.key == before.key)
                || (before.extra != after.extra && now.extra == before.extra)
        });
        has_former_release || has_former_value
    }

    /// Whether the undo would write a configuration with a value for which Kong has no field now.
    fn meets_dropped_value(&self, change: &Change) -> bool {
        let has_value = [&change.before.configs, &change.after.configs, &self.configs]
            .into_iter()
            .filter_map(|configs| configs.get(&Route::Busy))
            .any(|config| config.extra.is_some());
        change.edits(Route::Busy) && has_value && !self.has_extra()
    }

    /// The present state without what `change` did to `plugins`. `None` is a conflict.
    fn revert(&self, change: &Change, plugins: &[Plugin]) -> Option<State> {
        let Change { before, after, .. } = change;
        let mut state = self.state();
        for &plugin in plugins {
            let now = state.releases.remove(&plugin);
            let release = revert_value(before.release(plugin), after.release(plugin), now)?;
            state
                .releases
                .extend(release.map(|release| (plugin, release)));

            for route in plugin.routes() {
                let now = state.configs.remove(&route);
                let config = match (
                    before.configs.get(&route),
                    after.configs.get(&route),
                    now.as_ref(),
                ) {
                    (Some(before), Some(after), Some(now)) => Some(Config {
                        key: revert_value(&before.key, &after.key, &now.key)?.clone(),
                        extra: revert_value(before.extra, after.extra, now.extra)?,
                    }),
                    (before, after, now) => revert_value(before, after, now)?.cloned(),
                };
                state.configs.extend(config.map(|config| (route, config)));
            }
        }
        Some(state)
    }
}

/// `None` is a conflict.
fn revert_value<T: PartialEq>(before: T, after: T, now: T) -> Option<T> {
    if before == after {
        Some(now)
    } else {
        (now == after).then_some(before)
    }
}

/// The undo of a first install is a removal, which deletes all configurations of the plugin.
fn would_remove_later_configs(change: &Change, later: &[&Change]) -> bool {
    let lasting = drop_undone(later);
    change.plugins().into_iter().any(|plugin| {
        change.adds_or_removes(plugin) && lasting.iter().any(|other| other.configures(plugin))
    })
}

/// Leaves out each change that the next one has undone, and that undo.
fn drop_undone<'a>(changes: &[&'a Change]) -> Vec<&'a Change> {
    let mut lasting: Vec<&Change> = Vec::new();
    for &change in changes {
        if lasting
            .last()
            .is_some_and(|last| change.undoes == Some(last.id))
        {
            lasting.pop();
        } else {
            lasting.push(change);
        }
    }
    lasting
}
