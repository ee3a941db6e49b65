//! The model of the random command sequences. It says which [`Command`] is possible now, and which
//! release and configurations Kong must serve after it. It shares no code with the product.
//!
//! The test plugin has two configuration fields. It answers 401 unless a request has the route's
//! key. That is in the field `word`, because plans would mask a field `key`. The field `extra`
//! exists only in some releases, so that upgrades and undos change the schema.
//! In Lua, the plugin also reports its version and `extra` in a response header.
//!
//! Beside this *main* plugin run two *neighbours*, each on a route of its own. They are always in
//! Lua, and have only the field `word`.

pub mod changes;
pub mod neighbours;
pub mod shared;
mod tests;

use std::collections::BTreeMap;

use kctl_protocol::word_enum;
use kctl_tests::random::SeededRng;

use self::changes::{Change, Kind, State};
use self::neighbours::LATENT_KEY;
use self::shared::Shared;
use super::rewriting::Values;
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
        Left = "left",
        /// Its path must not begin with that of the busy route.
        Right = "on-right",
    }
}

impl Route {
    pub fn plugin(self) -> Plugin {
        match self {
            Self::Busy | Self::Idle | Self::ByHand => Plugin::Main,
            Self::Left => Plugin::Left,
            Self::Right => Plugin::Right,
        }
    }
}

word_enum! {
    #[derive(PartialOrd, Ord)]
    pub enum Plugin {
        /// It has the name of the fixtures' plugin in Go.
        Main = "my-auth",
        /// The neighbour that gets harmful values and latent flaws.
        Left = "left-auth",
        Right = "right-auth",
    }
}

impl Plugin {
    const NEIGHBOURS: [Self; 2] = [Self::Left, Self::Right];

    fn routes(self) -> impl Iterator<Item = Route> {
        Route::ALL
            .iter()
            .copied()
            .filter(move |route| route.plugin() == self)
    }

    /// Its language in a setup whose main plugin is in `main`.
    pub fn language(self, main: Language) -> Language {
        if self == Self::Main {
            main
        } else {
            Language::Lua
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Flaw {
    Throws,
    DoesNotStart,
    /// It throws only for requests with a certain header, so it passes all checks.
    Latent,
    /// It has an optional field with a default, which no other release has.
    OptionalDefault,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Release {
    pub plugin: Plugin,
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
    pub releases: Vec<Release>,
    pub configs: Configs,
}

/// An entry of the plugin's history, to which an undo can return.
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
    /// A hash of the commands so far. It seeds the choices that a command's word leaves open.
    seed: u64,
    /// The revisions of each plugin, oldest first.
    histories: BTreeMap<Plugin, Vec<Revision>>,
    /// Oldest first, even if kctl has forgotten them.
    pub changes: Vec<Change>,
    /// The id of the change whose flaw has not shown yet.
    latent_change: Option<usize>,
    pub is_disabled: bool,
    /// How many changes preceded the last prune. It spares only the release before the last.
    changes_at_prune: usize,
    /// The configurations that kctl manages.
    configs: Configs,
    /// The configuration of [`Route::ByHand`].
    by_hand: Option<Config>,
    /// The first file that was applied, which [`Command::ApplyFormer`] applies again.
    pub oldest_file: Option<ApplyFile>,
    pub shared: Shared,
    /// What the shared configuration has in the fields that Kong rewrites, while it exists.
    pub shared_values: Values,
    /// Whether the other tool has created the shared configuration.
    is_shared_adopted: bool,
}

impl Model {
    pub fn new(setup: Setup) -> Self {
        Self {
            setup,
            step: 1,
            seed: 0,
            histories: BTreeMap::new(),
            changes: Vec::new(),
            latent_change: None,
            is_disabled: false,
            changes_at_prune: 0,
            configs: Configs::new(),
            by_hand: None,
            oldest_file: None,
            shared: Shared::Absent,
            shared_values: Values::WithoutSecrets(0),
            is_shared_adopted: false,
        }
    }

    pub fn dice(&self) -> SeededRng {
        SeededRng(self.seed)
    }

    /// Makes the same choice until the next command.
    pub fn choose<T: Copy>(&self, candidates: impl IntoIterator<Item = T>) -> Option<T> {
        let candidates = Vec::from_iter(candidates);
        (!candidates.is_empty()).then(|| *self.dice().pick(&candidates))
    }

    fn history(&self, plugin: Plugin) -> &[Revision] {
        self.histories.get(&plugin).map_or(&[], Vec::as_slice)
    }

    /// Whether any command may have changed the plugin.
    pub fn is_in_play(&self, plugin: Plugin) -> bool {
        plugin == Plugin::Main || self.histories.contains_key(&plugin)
    }

    fn installed(&self, plugin: Plugin) -> Option<Release> {
        self.history(plugin).last()?.release()
    }

    /// The release that Kong runs.
    pub fn running(&self, plugin: Plugin) -> Option<Release> {
        if plugin == Plugin::Main && self.is_disabled {
            None
        } else {
            self.installed(plugin)
        }
    }

    /// The running release of the main plugin.
    pub fn release(&self) -> Option<Release> {
        self.running(Plugin::Main)
    }

    /// The configuration with which the plugin runs on the route; `None` if it does not run there.
    pub fn config(&self, route: Route) -> Option<&Config> {
        self.running(route.plugin())?;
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
            plugin: Plugin::Main,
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
            releases: vec![release],
            configs: [(Route::Busy, config)].into(),
        }
    }

    /// The release from before the plugin's last install or removal.
    fn undo_target(&self, plugin: Plugin) -> Option<Release> {
        self.history(plugin).iter().nth_back(1)?.release()
    }

    /// Finds a plugin's previous release that was taken back for its harm.
    pub fn find_rescued_release(&self) -> Option<Release> {
        Plugin::ALL
            .iter()
            .filter_map(|plugin| self.undo_target(*plugin))
            .find(|target| target.flaw.is_some())
    }

    /// Whether a user would run the command now.
    pub fn allows(&self, command: Command) -> bool {
        if self.setup.store == Store::Posted && !leaves_configs_to_controller(command) {
            return false;
        }
        if self.is_disabled {
            return matches!(
                command,
                Command::Enable | Command::Restart | Command::Prune | Command::History
            );
        }
        if self.latent_change.is_some() && !may_follow_latent_flaw(command) {
            return false;
        }
        let is_installed = self.release().is_some();
        let runs_on_busy_route = self.config(Route::Busy).is_some();
        match command {
            Command::Install
            | Command::InstallWithOptions
            | Command::InstallBroken
            | Command::CanaryAndAbort
            | Command::Try
            | Command::History
            | Command::ApplyNeighbours
            | Command::InterruptApply
            | Command::Apply => true,
            Command::Restart | Command::Prune => !self.histories.is_empty(),
            Command::Enable => false,
            Command::SetKey
            | Command::SetIdleKey
            | Command::Disable
            | Command::Remove
            | Command::ApplyEmpty => is_installed,
            Command::InstallThrowing
            | Command::FailRehearsal
            | Command::AcceptRehearsal
            | Command::DryRun
            | Command::HarmAndUndo
            | Command::DetachAndAbort => runs_on_busy_route,
            Command::ChangeSchema => is_installed && self.setup.language == Language::Lua,
            Command::SetExtra => runs_on_busy_route && self.has_extra(),
            Command::ResetExtra => self.chosen_extra().is_some(),
            Command::DeleteIdleConfig => self.config(Route::Idle).is_some(),
            Command::ConfigureByHand => match self.setup.store {
                Store::Postgres | Store::Hybrid => is_installed && self.by_hand.is_none(),
                Store::Posted => is_installed,
                Store::DbLess => false,
            },
            Command::AddOptionalDefault => {
                let is_configured = runs_on_busy_route || self.config(Route::ByHand).is_some();
                self.setup.store.is_cached()
                    && self.setup.language == Language::Lua
                    && is_configured
            }
            Command::ApplyFormer => self.oldest_file.as_ref().is_some_and(|file| {
                Some(file.releases[0].number) != self.release().map(|release| release.number)
            }),
            Command::Undo | Command::UndoAndAbort => self.find_release_change().is_some(),
            Command::UndoToFirst => self.find_first_install().is_some(),
            Command::ApplyMixed | Command::SetRightKey => self.installed(Plugin::Right).is_some(),
            Command::SetThrowingKey
            | Command::FailConfigRehearsal
            | Command::RehearseDiff
            | Command::SetLatentKey
            | Command::ApplyLatent
            | Command::DenyAndAccept => self.config(Route::Left).is_some(),
            Command::TriggerAndFix => self.latent_change.is_some(),
            Command::UndoNewest | Command::InterruptUndo => self.can_undo_newest(),
            Command::UndoOlder => self.choose_older_change().is_some(),
            Command::UndoRejected => self.choose_rejected_change().is_some(),
            Command::PlanUndo => !self.changes.is_empty(),
            Command::InstallRescued => self.find_rescued_release().is_some(),
            Command::EditByHand
            | Command::DisableByHand
            | Command::EditAndRestore
            | Command::DeleteAndRestore
            | Command::ApplyOverEdit
            | Command::UndoBesideEdit
            | Command::UndoOverEdit
            | Command::UndoAfterDeletion
            | Command::UndoAfterRecreation
            | Command::UndoAfterRecreationByHand
            | Command::SetConcurrently
            | Command::SetRewritten
            | Command::UndoRewritten
            | Command::UndoOverRotation
            | Command::UndoBesideRotation
            | Command::AdoptCreation => self.allows_shared(command),
        }
    }

    /// Updates the model to the state after `command`, which [`Self::allows`] must accept.
    pub fn advance(&mut self, command: Command) {
        let before = self.state();
        let recorded = self.changes.len();
        self.perform(command);
        // An undo of a whole change records itself, because it knows its target. So does a command
        // that makes several changes.
        if self.changes.len() == recorded
            && let Some(kind) = self.classify(command, &before)
        {
            self.record(kind, before, None);
        }
        if matches!(command, Command::ApplyLatent | Command::SetLatentKey) {
            self.latent_change = Some(self.changes.len());
        }
        if matches!(command, Command::Apply | Command::ApplyFormer) {
            self.prune_shared();
        }
        self.step += 1;
        self.seed = self.dice().below(u64::MAX) ^ command as u64;
    }

    /// The kind of change that `command` has just made, if any.
    fn classify(&self, command: Command, before: &State) -> Option<Kind> {
        match command {
            _ if *before != self.state() => Some(Kind::Forward),
            // `disable` begins a removal, which `enable` aborts.
            Command::Disable
            | Command::ChangeSchema
            | Command::AddOptionalDefault
            | Command::InstallThrowing
            | Command::InstallBroken
            | Command::FailRehearsal
            | Command::AcceptRehearsal
            | Command::CanaryAndAbort
            | Command::UndoAndAbort
            | Command::DetachAndAbort
            | Command::SetThrowingKey => Some(Kind::RolledBack),
            _ => None,
        }
    }

    fn perform(&mut self, command: Command) {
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
            Command::HarmAndUndo => self.harm_and_undo(),
            Command::SetKey => self.edit_config(Route::Busy, |config| config.key = key),
            Command::SetIdleKey => self.edit_config(Route::Idle, |config| config.key = key),
            Command::SetExtra => self.edit_config(Route::Busy, |config| config.extra = Some(extra)),
            Command::ResetExtra => self.edit_config(Route::Busy, |config| config.extra = None),
            Command::DeleteIdleConfig => drop(self.configs.remove(&Route::Idle)),
            Command::ConfigureByHand => self.by_hand = Some(Config { key, extra: None }),
            Command::Apply => self.apply_and_prune(self.new_file()),
            Command::ApplyFormer => self.apply_and_prune(self.oldest_file.clone().unwrap()),
            Command::Disable => self.is_disabled = true,
            Command::Enable => self.is_disabled = false,
            Command::Remove => self.add_revision(Plugin::Main, Revision::Removed),
            Command::ApplyEmpty => {
                for plugin in self.state().releases.into_keys() {
                    self.add_revision(plugin, Revision::Removed);
                }
            }
            Command::Prune => self.changes_at_prune = self.changes.len(),
            Command::Undo => self.undo_change(self.find_release_change().unwrap()),
            Command::UndoToFirst => self.return_to(self.find_first_install().unwrap()),
            Command::InterruptApply if self.allows(Command::ApplyMixed) => {
                self.perform(Command::ApplyMixed)
            }
            Command::ApplyNeighbours | Command::InterruptApply => {
                self.apply(self.new_neighbours_file())
            }
            Command::ApplyMixed => {
                self.apply(self.new_mixed_file());
                self.add_revision(Plugin::Right, Revision::Removed);
            }
            Command::ApplyLatent => self.apply(self.new_latent_file()),
            Command::SetRightKey => self.edit_config(Route::Right, |config| config.key = key),
            Command::DenyAndAccept => self.edit_config(Route::Left, |config| config.key = key),
            Command::SetLatentKey => {
                let key = self.new_harmful_key(LATENT_KEY);
                self.edit_config(Route::Left, |config| config.key = key);
            }
            Command::TriggerAndFix => self.fix_harm(),
            Command::UndoNewest | Command::InterruptUndo => self.undo_change(self.changes.len()),
            Command::UndoOlder => self.undo_change(self.choose_older_change().unwrap()),
            Command::EditByHand
            | Command::DisableByHand
            | Command::EditAndRestore
            | Command::DeleteAndRestore
            | Command::ApplyOverEdit
            | Command::UndoBesideEdit
            | Command::UndoOverEdit
            | Command::UndoAfterDeletion
            | Command::UndoAfterRecreation
            | Command::UndoAfterRecreationByHand
            | Command::SetConcurrently
            | Command::SetRewritten
            | Command::UndoRewritten
            | Command::UndoOverRotation
            | Command::UndoBesideRotation
            | Command::AdoptCreation => self.perform_shared(command),
            // These commands fail, are aborted, or change nothing.
            Command::InstallThrowing
            | Command::AddOptionalDefault
            | Command::InstallBroken
            | Command::CanaryAndAbort
            | Command::UndoAndAbort
            | Command::DetachAndAbort
            | Command::FailRehearsal
            | Command::AcceptRehearsal
            | Command::FailConfigRehearsal
            | Command::RehearseDiff
            | Command::DryRun
            | Command::Try
            | Command::History
            | Command::PlanUndo
            | Command::UndoRejected
            | Command::InstallRescued
            | Command::SetThrowingKey
            | Command::Restart => {}
        }
    }

    fn add_revision(&mut self, plugin: Plugin, revision: Revision) {
        self.histories.entry(plugin).or_default().push(revision);
    }

    fn harm_and_undo(&mut self) {
        let healthy = self.state();
        self.install(self.new_release_with_extra(Some(Flaw::Throws)));
        self.record(Kind::Forward, healthy, None);

        let harmful = self.state();
        let former = self.undo_target(Plugin::Main).unwrap();
        self.add_revision(Plugin::Main, Revision::Installed(former));
        self.record(Kind::Rescue, harmful, Some(self.changes.len()));
    }

    fn install(&mut self, mut release: Release) {
        let plugin = release.plugin;
        // An upgrade in Go keeps the options of the server.
        if self.setup.language == Language::Go
            && let Some(installed) = self.installed(plugin)
        {
            release.priority = release.priority.or(installed.priority);
        }
        // An install after a removal starts without configurations. Only an undo restores them.
        if self.installed(plugin).is_none() {
            self.configs.retain(|route, _| route.plugin() != plugin);
            if plugin == Plugin::Main {
                self.by_hand = None;
            }
        }
        self.add_revision(plugin, Revision::Installed(release));
    }

    fn install_from(&mut self, file: &ApplyFile) {
        for release in &file.releases {
            // A file cannot state a priority, so the plugin keeps the given one.
            let priority = self
                .installed(release.plugin)
                .and_then(|installed| installed.priority);
            self.install(Release {
                priority,
                ..*release
            });
        }
    }

    fn apply(&mut self, file: ApplyFile) {
        self.install_from(&file);
        self.configs.extend(file.configs);
    }

    /// Applies a file of the main plugin with `--prune`.
    fn apply_and_prune(&mut self, mut file: ApplyFile) {
        if self.oldest_file.is_none() {
            self.oldest_file = Some(file.clone());
        }
        self.install_from(&file);
        // A file without the field leaves the remembered value of `extra` in place.
        if !self.has_extra() {
            for (route, config) in &mut file.configs {
                config.extra = self.configs.get(route).and_then(|former| former.extra);
            }
        }
        // The configurations of a removed plugin stay for its undo.
        let mut configs = self.configs.clone();
        configs.retain(|route, _| self.installed(route.plugin()).is_none());
        configs.extend(file.configs);
        self.configs = configs;
    }

    fn edit_config(&mut self, route: Route, change: impl FnOnce(&mut Config)) {
        change(self.configs.entry(route).or_default());
    }
}

/// Until a latent flaw shows, commands leave its plugin alone, so that only one fix is right.
fn may_follow_latent_flaw(command: Command) -> bool {
    matches!(
        command,
        Command::TriggerAndFix
            | Command::Install
            | Command::InstallBroken
            | Command::SetKey
            | Command::SetRightKey
            | Command::EditByHand
            | Command::Remove
            | Command::Undo
            | Command::Restart
            | Command::History
    )
}

/// Whether the command neither writes nor deletes a configuration through kctl.
fn leaves_configs_to_controller(command: Command) -> bool {
    matches!(
        command,
        Command::Install
            | Command::InstallWithOptions
            | Command::InstallBroken
            | Command::ChangeSchema
            | Command::AddOptionalDefault
            | Command::CanaryAndAbort
            | Command::ConfigureByHand
            | Command::Undo
            | Command::UndoAndAbort
            | Command::UndoToFirst
            | Command::Prune
            | Command::Restart
            | Command::History
    )
}
