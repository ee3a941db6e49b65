//! The model of the random command sequences. It says which [`Command`] is possible now, and which
//! release and configurations Kong must serve after it. It shares no code with the product.
//!
//! The test plugin has two configuration fields. It answers 401 unless a request has the route's
//! `key`. The field `extra` exists only in some releases, so that upgrades and undos change the
//! schema. In Lua, the plugin also reports its version and `extra` in a response header.

use std::collections::BTreeMap;

use kctl_shared::word_enum;

use super::script::{Command, Language, Setup, Store};

pub const DEFAULT_EXTRA: u32 = 5;
/// The plugin's own priority is below this value, and every `--priority` is above it.
pub const PRIORITY_BOUNDARY: u64 = 3000;
/// How many revisions of a plugin kctl keeps.
const KEPT_REVISIONS: usize = 20;

word_enum! {
    #[derive(PartialOrd, Ord)]
    pub enum Route {
        /// It gets traffic while a throwing release is installed.
        Busy = "r",
        Idle = "idle",
        /// kctl does not manage its configuration.
        ByHand = "by-hand",
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Flaw {
    Throws,
    DoesNotStart,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Release {
    number: u32,
    pub has_extra: bool,
    pub flaw: Option<Flaw>,
    /// From `--priority`.
    pub priority: Option<u64>,
}

impl Release {
    pub fn version(self) -> String {
        format!("1.{}.0", self.number)
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Config {
    pub key: String,
    /// kctl remembers this value while a release without the field runs.
    pub extra: Option<u32>,
}

pub type Configs = BTreeMap<Route, Config>;

/// A file for `kctl apply`.
#[derive(Clone, Debug)]
pub struct ApplyFile {
    pub release: Release,
    pub configs: Configs,
}

/// An entry of the plugin's history, to which `kctl plugin undo` can return.
#[derive(Clone, Copy, Debug)]
enum Revision {
    Installed(Release),
    Removed,
}

impl Revision {
    fn release(self) -> Option<Release> {
        match self {
            Self::Installed(release) => Some(release),
            Self::Removed => None,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Model {
    setup: Setup,
    /// The number of the next command. New versions and values contain it, so they are unique.
    step: u32,
    /// The plugin's revisions, oldest first.
    history: Vec<Revision>,
    pub is_disabled: bool,
    /// Since a prune, only the next undo is sure to find its release.
    has_pruned: bool,
    /// The configurations that kctl manages.
    configs: Configs,
    /// Their previous revision, which `config undo` restores.
    former_configs: Option<Configs>,
    /// The configuration of [`Route::ByHand`].
    by_hand: Option<Config>,
    /// The first file that was applied, which [`Command::ApplyFormer`] applies again.
    pub oldest_file: Option<ApplyFile>,
}

impl Model {
    pub fn new(setup: Setup) -> Self {
        Self {
            setup,
            step: 1,
            history: Vec::new(),
            is_disabled: false,
            has_pruned: false,
            configs: Configs::new(),
            former_configs: None,
            by_hand: None,
            oldest_file: None,
        }
    }

    /// The release that Kong runs.
    pub fn release(&self) -> Option<Release> {
        if self.is_disabled {
            None
        } else {
            self.history.last()?.release()
        }
    }

    /// The configuration with which the plugin runs on the route; `None` if it does not run there.
    pub fn config(&self, route: Route) -> Option<&Config> {
        self.release()?;
        if route == Route::ByHand {
            self.by_hand.as_ref()
        } else {
            self.configs.get(&route)
        }
    }

    /// Whether the schema of the running release has the field `extra`.
    pub fn has_extra(&self) -> bool {
        self.release().is_some_and(|release| release.has_extra)
    }

    /// The value that the user gave `extra`, if it is in effect.
    pub fn chosen_extra(&self) -> Option<u32> {
        if self.has_extra() {
            self.config(Route::Busy)?.extra
        } else {
            None
        }
    }

    /// A new release with the schema of the running one.
    pub fn new_release(&self, flaw: Option<Flaw>) -> Release {
        Release {
            number: self.step,
            has_extra: self.has_extra(),
            flaw,
            priority: None,
        }
    }

    /// A new release that has the field `extra`, unless the plugin is written in Go.
    pub fn new_release_with_extra(&self, flaw: Option<Flaw>) -> Release {
        Release {
            has_extra: self.setup.language == Language::Lua,
            ..self.new_release(flaw)
        }
    }

    /// A new release that adds `extra` to the schema, or drops it.
    pub fn new_release_with_other_schema(&self) -> Release {
        Release {
            has_extra: !self.has_extra(),
            ..self.new_release(None)
        }
    }

    pub fn new_priority(&self) -> u64 {
        PRIORITY_BOUNDARY + u64::from(self.step)
    }

    pub fn new_key(&self) -> String {
        format!("key-{}", self.step)
    }

    pub fn new_extra(&self) -> u32 {
        1000 + self.step
    }

    /// A file for `kctl apply`, with a new release and a new configuration of the busy route. The
    /// first file's release keeps the running schema; later ones have `extra` if they are in Lua.
    pub fn new_file(&self) -> ApplyFile {
        let release = if self.oldest_file.is_none() {
            self.new_release(None)
        } else {
            self.new_release_with_extra(None)
        };
        let config = Config {
            key: self.new_key(),
            extra: release.has_extra.then(|| self.new_extra()),
        };
        ApplyFile {
            release,
            configs: [(Route::Busy, config)].into(),
        }
    }

    /// The previous revision, unless that is a removal or a flawed release.
    fn undo_target(&self) -> Option<Release> {
        let [.., Revision::Installed(previous), _current] = self.history[..] else {
            return None;
        };
        previous.flaw.is_none().then_some(previous)
    }

    /// Whether a user would run the command now.
    pub fn allows(&self, command: Command) -> bool {
        if self.is_disabled {
            return matches!(command, Command::Enable | Command::Restart | Command::Prune);
        }
        let is_installed = self.release().is_some();
        let runs_on_busy_route = self.config(Route::Busy).is_some();
        match command {
            Command::Install
            | Command::InstallWithOptions
            | Command::InstallBroken
            | Command::CanaryAndAbort
            | Command::Try
            | Command::Apply => true,
            Command::Restart | Command::Prune => !self.history.is_empty(),
            Command::Enable => false,
            Command::SetKey
            | Command::SetIdleKey
            | Command::Disable
            | Command::Remove
            | Command::ApplyEmpty => is_installed,
            Command::InstallThrowing
            | Command::FailRehearsal
            | Command::DryRun
            | Command::HarmAndUndo
            | Command::DetachAndAbort => runs_on_busy_route,
            Command::ChangeSchema => is_installed && self.setup.language == Language::Lua,
            Command::SetExtra => runs_on_busy_route && self.has_extra(),
            Command::ResetExtra => self.chosen_extra().is_some(),
            Command::DeleteIdleConfig => self.config(Route::Idle).is_some(),
            Command::ConfigureByHand => {
                is_installed && self.by_hand.is_none() && self.setup.store != Store::DbLess
            }
            Command::UndoConfig => is_installed && self.former_configs.is_some(),
            Command::ApplyFormer => self.oldest_file.as_ref().is_some_and(|file| {
                Some(file.release.number) != self.release().map(|release| release.number)
            }),
            Command::Undo | Command::UndoAndAbort => self
                .undo_target()
                .is_some_and(|target| Some(target) != self.release()),
            Command::UndoToFirst => {
                !self.has_pruned
                    && (2..=KEPT_REVISIONS).contains(&self.history.len())
                    && self.history[0].release() != self.release()
            }
        }
    }

    /// Updates the model to the state after `command`, which [`Self::allows`] must accept.
    pub fn advance(&mut self, command: Command) {
        let key = self.new_key();
        let extra = self.new_extra();
        match command {
            Command::Install => self.install(self.new_release(None)),
            Command::InstallWithOptions => self.install(Release {
                priority: Some(self.new_priority()),
                ..self.new_release(None)
            }),
            // kctl rejects an upgrade that would drop a value that the user has chosen.
            Command::ChangeSchema if self.chosen_extra().is_some() => {}
            Command::ChangeSchema => self.install(self.new_release_with_other_schema()),
            Command::HarmAndUndo => {
                let harmful = self.new_release_with_extra(Some(Flaw::Throws));
                let restored = self.release().unwrap();
                self.history.push(Revision::Installed(harmful));
                self.history.push(Revision::Installed(restored));
            }
            Command::SetKey => self.edit_config(Route::Busy, |config| config.key = key),
            Command::SetIdleKey => self.edit_config(Route::Idle, |config| config.key = key),
            Command::SetExtra => self.edit_config(Route::Busy, |config| config.extra = Some(extra)),
            Command::ResetExtra => self.edit_config(Route::Busy, |config| config.extra = None),
            Command::DeleteIdleConfig => {
                let mut configs = self.configs.clone();
                configs.remove(&Route::Idle);
                self.replace_configs(configs);
            }
            Command::ConfigureByHand => self.by_hand = Some(Config { key, extra: None }),
            Command::UndoConfig => self.replace_configs(self.former_configs.clone().unwrap()),
            Command::Apply => self.apply(self.new_file()),
            Command::ApplyFormer => self.apply(self.oldest_file.clone().unwrap()),
            Command::Disable => self.is_disabled = true,
            Command::Enable => self.is_disabled = false,
            Command::Remove | Command::ApplyEmpty => self.history.push(Revision::Removed),
            Command::Prune => self.has_pruned = true,
            Command::Undo => {
                let target = self.undo_target().unwrap();
                self.history.push(Revision::Installed(target));
            }
            Command::UndoToFirst => self.history.push(self.history[0]),
            // These commands fail, are aborted, or change nothing.
            Command::InstallThrowing
            | Command::InstallBroken
            | Command::CanaryAndAbort
            | Command::UndoAndAbort
            | Command::DetachAndAbort
            | Command::FailRehearsal
            | Command::DryRun
            | Command::Try
            | Command::Restart => {}
        }
        self.step += 1;
    }

    fn install(&mut self, mut release: Release) {
        // An upgrade in Go keeps the options of the server.
        if self.setup.language == Language::Go
            && let Some(installed) = self.release()
        {
            release.priority = release.priority.or(installed.priority);
        }
        // An install after a removal starts without configurations. Only an undo restores them.
        if self.release().is_none() {
            self.configs.clear();
            self.former_configs = None;
            self.by_hand = None;
        }
        self.history.push(Revision::Installed(release));
    }

    fn apply(&mut self, mut file: ApplyFile) {
        if self.oldest_file.is_none() {
            self.oldest_file = Some(file.clone());
        }
        // A file cannot state a priority, so the plugin keeps the given one.
        file.release.priority = self.release().and_then(|installed| installed.priority);
        self.install(file.release);
        // A file without the field leaves the remembered value of `extra` in place.
        if !file.release.has_extra {
            for (route, config) in &mut file.configs {
                config.extra = self.configs.get(route).and_then(|former| former.extra);
            }
        }
        self.replace_configs(file.configs);
    }

    fn edit_config(&mut self, route: Route, change: impl FnOnce(&mut Config)) {
        let mut configs = self.configs.clone();
        change(configs.entry(route).or_default());
        self.replace_configs(configs);
    }

    /// Replaces the configurations. Only a real change makes a revision that can be undone.
    fn replace_configs(&mut self, configs: Configs) {
        if configs != self.configs {
            self.former_configs = Some(std::mem::replace(&mut self.configs, configs));
        }
    }
}
