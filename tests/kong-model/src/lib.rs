//! A model of how one Kong loads plugins, for the simulation and for the simulated network.
//!
//! A list of plugins passes three stages, as in a real Kong: it is written to kong.conf, *prepared*
//! into the prefix, and *loaded* by a reload or a start. Kong finds the plugins' files through a
//! *link directory*, which leads to one release of each. The caller models those files, and chooses
//! the type `R` that identifies a release.
//!
//! An argument `in_use` lists the plugins that have configurations in Kong. Kong rejects a list
//! without them.
//!
//! May use: `kctl-protocol`, `kctl-reconcile`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{KongFacts, KongState, ReleaseRef};
use kctl_reconcile::gateway::KongObservation;
use kctl_reconcile::wanted::WantedPlugins;

/// A plugin that is listed by hand on every node and not managed by kctl.
pub const UNMANAGED_PLUGIN: &str = "byhand";

/// The plugins that a set of workers has loaded, with the release of those that kctl manages.
pub type WorkerSet<R> = BTreeMap<PluginName, Option<R>>;

/// The settings of kong.conf that the agent edits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conf {
    pub listed: BTreeSet<PluginName>,
    pub link_dir: Option<PathBuf>,
}

impl Conf {
    /// Removes and adds names, like the agent.
    pub fn edit(&mut self, wanted: &WantedPlugins) {
        self.listed.retain(|name| !wanted.unlisted.contains(name));
        self.listed.extend(wanted.listed.keys().cloned());
        self.link_dir.clone_from(&wanted.link_dir);
    }

    /// A copy after [`Self::edit`].
    #[must_use]
    pub fn edited(&self, wanted: &WantedPlugins) -> Self {
        let mut conf = self.clone();
        conf.edit(wanted);
        conf
    }

    pub fn names(&self) -> Vec<String> {
        self.listed.iter().map(ToString::to_string).collect()
    }
}

/// Workers of a former configuration that still serve.
#[derive(Clone, Debug)]
pub struct OldWorkers<R> {
    pub plugins: WorkerSet<R>,
    /// When they exit, in milliseconds of the run. `None`: an event of the test ends them.
    pub exit_at_ms: Option<u64>,
}

#[derive(Clone, Debug)]
pub struct KongModel<R> {
    pub is_up: bool,
    pub pid: u32,
    /// kong.conf.
    pub conf: Conf,
    /// The prepared configuration, which the next reload or start loads.
    pub prepared: Conf,
    pub loaded: WorkerSet<R>,
    /// The oldest first.
    pub old_workers: Vec<OldWorkers<R>>,
    identify: fn(&ReleaseRef) -> R,
}

impl<R: PartialEq> KongModel<R> {
    /// A running Kong with only the unmanaged plugin. `identify` converts the releases of a spec.
    pub fn new(identify: fn(&ReleaseRef) -> R) -> Self {
        let unmanaged: PluginName = UNMANAGED_PLUGIN.parse().expect("a valid name");
        let conf = Conf {
            listed: BTreeSet::from([unmanaged.clone()]),
            link_dir: None,
        };
        Self {
            is_up: true,
            pid: 1,
            prepared: conf.clone(),
            conf,
            loaded: WorkerSet::from([(unmanaged, None)]),
            old_workers: Vec::new(),
            identify,
        }
    }

    /// `kong prepare`.
    pub fn prepare(&mut self) {
        self.prepared.clone_from(&self.conf);
    }

    /// The workers that the prepared configuration would give; `None` if Kong rejects it.
    /// `load_release` follows a plugin's link in a link directory, and returns `None` if the files
    /// are missing or do not load.
    pub fn load_prepared(
        &self,
        in_use: &BTreeSet<PluginName>,
        load_release: impl Fn(&Path, &PluginName) -> Option<R>,
    ) -> Option<WorkerSet<R>> {
        if !in_use.is_subset(&self.prepared.listed) {
            return None;
        }
        let mut workers = WorkerSet::new();
        for name in &self.prepared.listed {
            if name.as_str() == UNMANAGED_PLUGIN {
                workers.insert(name.clone(), None);
                continue;
            }
            let release = load_release(self.prepared.link_dir.as_deref()?, name)?;
            workers.insert(name.clone(), Some(release));
        }
        Some(workers)
    }

    /// Replaces the workers. The former ones go on serving; see [`OldWorkers::exit_at_ms`].
    pub fn reload(&mut self, workers: WorkerSet<R>, exit_at_ms: Option<u64>) {
        let plugins = std::mem::replace(&mut self.loaded, workers);
        self.old_workers.push(OldWorkers {
            plugins,
            exit_at_ms,
        });
    }

    pub fn start(&mut self, workers: WorkerSet<R>) {
        self.is_up = true;
        self.loaded = workers;
        self.pid += 1;
    }

    pub fn stop(&mut self) {
        self.is_up = false;
        self.loaded.clear();
        self.old_workers.clear();
    }

    /// The agent's verification: the loaded, the prepared and the written configuration all match
    /// `wanted`.
    pub fn matches(&self, wanted: &WantedPlugins) -> bool {
        let is_configured = self.conf == self.prepared && self.conf.link_dir == wanted.link_dir;
        let has_any_unlisted = wanted
            .unlisted
            .iter()
            .any(|name| self.loaded.contains_key(name) || self.conf.listed.contains(name));
        self.is_up && is_configured && self.has_loaded_all(wanted) && !has_any_unlisted
    }

    /// Whether the newest workers run every listed release.
    pub fn has_loaded_all(&self, wanted: &WantedPlugins) -> bool {
        wanted.listed.iter().all(|(name, release)| {
            let expected = Some((self.identify)(release));
            self.loaded.get(name) == Some(&expected)
        })
    }

    /// The releases of kctl's plugins that workers of any age run.
    pub fn running_releases(&self) -> impl Iterator<Item = (&PluginName, &R)> {
        let old_sets = self.old_workers.iter().map(|old| &old.plugins);
        std::iter::once(&self.loaded)
            .chain(old_sets)
            .flatten()
            .filter_map(|(name, release)| Some((name, release.as_ref()?)))
    }

    /// What the agent sees of this Kong. `settings` has the facts that do not change while it runs.
    pub fn observe(&self, settings: KongFacts, in_use: &BTreeSet<PluginName>) -> KongObservation {
        let has_admin_api = settings.has_admin_api && self.is_up;
        let loaded = self.loaded.keys().map(|name| (name.to_string(), None));
        let in_use = in_use.iter().map(ToString::to_string);
        KongObservation {
            facts: KongFacts {
                state: if self.is_up {
                    KongState::Running
                } else {
                    KongState::Down
                },
                ready: self.is_up,
                has_admin_api,
                old_workers: self.old_workers.len() as u32,
                master_pid: self.pid,
                ..settings
            },
            conf_plugins: Some(self.conf.names()),
            prepared_plugins: Some(self.prepared.names()),
            conf_link_dir: self.conf.link_dir.clone(),
            prepared_link_dir: self.prepared.link_dir.clone(),
            conf_nginx: Some(BTreeSet::new()),
            loaded: self.is_up.then(|| loaded.collect()),
            enabled_in_cluster: has_admin_api.then(|| in_use.collect()),
            ..KongObservation::default()
        }
    }
}
