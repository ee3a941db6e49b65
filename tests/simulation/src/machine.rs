//! A simulated node without its agent: its files, Kong's written and prepared configurations, and
//! the plugins of its workers.
//!
//! Kong loads a plugin if the configuration lists it and its link directory leads to stored files.
//! Like a real Kong, it rejects a configuration without a plugin that still has entities.
//!
//! A *placement* identifies the files of one release on the node, and a *link directory* maps each
//! plugin to a placement. An *entity* is a plugin configuration in Kong; an argument `in_use` lists
//! the plugins that have any.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_agent_core::gateway::KongObservation;
use kctl_agent_core::wanted::WantedPlugins;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{KongFacts, KongState, Placement, ReleaseRef};

use super::traffic::Clients;

/// A plugin that is listed by hand on every node and not managed by kctl.
pub const UNMANAGED_PLUGIN: &str = "byhand";

/// The plugins that a set of workers has loaded, with the placement of those that kctl manages.
pub type Workers = BTreeMap<PluginName, Option<Placement>>;

/// The parts of kong.conf that kctl edits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conf {
    pub listed: BTreeSet<PluginName>,
    pub link_dir: Option<PathBuf>,
}

impl Conf {
    /// Removes and adds names in the current file, like the agent.
    pub fn edit(&mut self, wanted: &WantedPlugins) {
        self.listed.retain(|name| !wanted.unlisted.contains(name));
        self.listed.extend(wanted.listed.keys().cloned());
        self.link_dir.clone_from(&wanted.link_dir);
    }

    pub fn names(&self) -> Vec<String> {
        self.listed.iter().map(ToString::to_string).collect()
    }
}

#[derive(Clone, Debug)]
pub struct Machine {
    pub has_admin_api: bool,
    /// Whether Kong runs.
    pub is_up: bool,
    pub pid: u32,
    pub conf: Conf,
    /// The prepared configuration, which the next reload or start loads.
    pub prepared: Conf,
    pub loaded: Workers,
    /// Workers of former configurations that still serve.
    pub old_workers: Vec<Workers>,
    /// The releases whose files are on the disk.
    pub stored: BTreeMap<PluginName, BTreeSet<Placement>>,
    pub link_dirs: BTreeMap<PathBuf, BTreeMap<PluginName, Placement>>,
    /// Releases that do not load on this node.
    pub broken: BTreeSet<Digest>,
    /// The machine was reinstalled or set back to an older state, and the cluster has not accepted
    /// it since.
    pub is_unaccepted: bool,
    /// It may have plugins that were removed from the other nodes while it was out of the cluster,
    /// or that an older state brought back.
    pub may_have_stale_plugins: bool,
    /// Its agent has commands that take it out of a load balancer.
    pub drains: bool,
    pub clients: Option<Clients>,
    /// Clients keep a websocket to every set of workers.
    pub has_websockets: bool,
    /// How many sets at the beginning of `old_workers` such websockets keep alive.
    pub long_lived_sets: usize,
}

impl Machine {
    pub fn new(has_admin_api: bool) -> Self {
        let unmanaged = PluginName::parse(UNMANAGED_PLUGIN).unwrap();
        let conf = Conf {
            listed: BTreeSet::from([unmanaged.clone()]),
            link_dir: None,
        };
        Self {
            has_admin_api,
            is_up: true,
            pid: 1,
            prepared: conf.clone(),
            conf,
            loaded: Workers::from([(unmanaged, None)]),
            old_workers: Vec::new(),
            stored: BTreeMap::new(),
            link_dirs: BTreeMap::new(),
            broken: BTreeSet::new(),
            is_unaccepted: false,
            clients: None,
            has_websockets: false,
            long_lived_sets: 0,
            may_have_stale_plugins: false,
            drains: false,
        }
    }

    pub fn has_files(&self, plugin: &PluginName, release: &ReleaseRef) -> bool {
        self.stored
            .get(plugin)
            .is_some_and(|placements| placements.contains(&release.placement()))
    }

    /// The plugins that workers would load with this configuration; `None` if Kong rejects it.
    fn load_plugins(&self, conf: &Conf, in_use: &BTreeSet<PluginName>) -> Option<Workers> {
        if !in_use.is_subset(&conf.listed) {
            return None;
        }
        let links = conf
            .link_dir
            .as_ref()
            .and_then(|dir| self.link_dirs.get(dir));
        let mut workers = Workers::new();
        for name in &conf.listed {
            if name.as_str() == UNMANAGED_PLUGIN {
                workers.insert(name.clone(), None);
                continue;
            }
            let placement = links?.get(name)?;
            if !self.stored.get(name)?.contains(placement)
                || self.broken.contains(&placement.digest)
            {
                return None;
            }
            workers.insert(name.clone(), Some(placement.clone()));
        }
        Some(workers)
    }

    /// Whether a scratch Kong loads `wanted`.
    pub fn passes_preflight(&self, wanted: &WantedPlugins) -> bool {
        wanted.listed.iter().all(|(name, release)| {
            self.has_files(name, release) && !self.broken.contains(&release.digest)
        })
    }

    /// Reloads Kong. Returns `false` if Kong rejects the new configuration.
    pub fn reload(&mut self, in_use: &BTreeSet<PluginName>) -> bool {
        if !self.is_up {
            return false;
        }
        let Some(new) = self.load_plugins(&self.prepared, in_use) else {
            return false;
        };
        let former = std::mem::replace(&mut self.loaded, new);
        self.old_workers.push(former);
        self.long_lived_sets += usize::from(self.has_websockets);
        true
    }

    /// Lets the old workers end that no websocket keeps.
    pub fn end_short_requests(&mut self) {
        self.old_workers.truncate(self.long_lived_sets);
    }

    pub fn stop(&mut self) {
        self.is_up = false;
        self.loaded.clear();
        self.old_workers.clear();
    }

    /// Starts Kong, unless it rejects the prepared configuration.
    pub fn start(&mut self, in_use: &BTreeSet<PluginName>) {
        if let Some(loaded) = self.load_plugins(&self.prepared, in_use) {
            self.is_up = true;
            self.loaded = loaded;
            self.pid += 1;
        }
    }

    /// The agent's verification: the loaded, the prepared and the written configuration all match
    /// `wanted`.
    pub fn matches(&self, wanted: &WantedPlugins) -> bool {
        self.is_up
            && self.conf == self.prepared
            && self.conf.link_dir == wanted.link_dir
            && self.has_loaded_all(wanted)
            && !wanted
                .unlisted
                .iter()
                .any(|name| self.loaded.contains_key(name) || self.conf.listed.contains(name))
    }

    /// Whether the verified releases are still loaded.
    pub fn still_runs(&self, proven: &WantedPlugins) -> bool {
        proven.listed.is_empty() || (self.is_up && self.has_loaded_all(proven))
    }

    fn has_loaded_all(&self, plugins: &WantedPlugins) -> bool {
        plugins
            .listed
            .iter()
            .all(|(name, release)| has_placement(&self.loaded, name, &release.placement()))
    }

    /// Whether workers of any age run the plugin.
    pub fn runs(&self, plugin: &PluginName) -> bool {
        self.loaded.contains_key(plugin)
            || self
                .old_workers
                .iter()
                .any(|workers| workers.contains_key(plugin))
    }

    /// Whether workers of any age run the plugin from these files.
    pub fn runs_placement(&self, plugin: &PluginName, placement: &Placement) -> bool {
        has_placement(&self.loaded, plugin, placement)
            || self
                .old_workers
                .iter()
                .any(|workers| has_placement(workers, plugin, placement))
    }

    /// Whether Kong has loaded or prepared any plugin of kctl.
    pub fn uses_managed_plugins(&self) -> bool {
        self.loaded
            .keys()
            .chain(&self.prepared.listed)
            .any(|name| name.as_str() != UNMANAGED_PLUGIN)
    }

    /// Whether nothing of kctl's plugins is left.
    pub fn is_empty(&self) -> bool {
        self.stored.is_empty() && !self.uses_managed_plugins()
    }

    pub fn delete_files(&mut self, plugin: &PluginName, placement: &Placement) {
        if let Some(placements) = self.stored.get_mut(plugin) {
            placements.remove(placement);
            if placements.is_empty() {
                self.stored.remove(plugin);
            }
        }
    }

    pub fn delete_idle_link_dirs(&mut self, proven: &WantedPlugins) {
        let used = self.used_link_dirs(proven);
        self.link_dirs.retain(|dir, _| used.contains(dir));
    }

    /// Creates a link directory for the plugins, unless there are none.
    pub fn create_link_dir(&mut self, number: u64, wanted: &WantedPlugins) -> Option<PathBuf> {
        if wanted.listed.is_empty() {
            return None;
        }
        let path = PathBuf::from(format!("/opt/kctl/gen/{number}"));
        self.link_dirs.insert(path.clone(), links(wanted));
        Some(path)
    }

    pub fn links_exactly(&self, link_dir: &PathBuf, wanted: &WantedPlugins) -> bool {
        self.link_dirs
            .get(link_dir)
            .is_some_and(|existing| *existing == links(wanted))
    }

    /// Link directories that something may still read.
    pub fn used_link_dirs(&self, proven: &WantedPlugins) -> BTreeSet<PathBuf> {
        [
            &self.conf.link_dir,
            &self.prepared.link_dir,
            &proven.link_dir,
        ]
        .into_iter()
        .flatten()
        .cloned()
        .collect()
    }

    pub fn observe(&self, in_use: &BTreeSet<PluginName>) -> KongObservation {
        let names = |set: &BTreeSet<PluginName>| set.iter().map(ToString::to_string).collect();
        KongObservation {
            facts: KongFacts {
                state: if self.is_up {
                    KongState::Running
                } else {
                    KongState::Down
                },
                ready: self.is_up,
                has_admin_api: self.has_admin_api && self.is_up,
                datastore: "d".into(),
                old_workers: self.old_workers.len() as u32,
                propagation_ms: 1_000,
                master_pid: self.pid,
                ..KongFacts::default()
            },
            old_worker_sets: self.long_lived_sets,
            conf_plugins: Some(self.conf.names()),
            prepared_plugins: Some(self.prepared.names()),
            conf_link_dir: self.conf.link_dir.clone(),
            prepared_link_dir: self.prepared.link_dir.clone(),
            conf_nginx: Some(BTreeSet::new()),
            loaded: self.is_up.then(|| {
                self.loaded
                    .keys()
                    .map(|name| (name.to_string(), None))
                    .collect()
            }),
            enabled_in_cluster: (self.has_admin_api && self.is_up).then(|| names(in_use)),
            ..KongObservation::default()
        }
    }
}

fn has_placement(workers: &Workers, plugin: &PluginName, placement: &Placement) -> bool {
    workers.get(plugin).and_then(Option::as_ref) == Some(placement)
}

fn links(wanted: &WantedPlugins) -> BTreeMap<PluginName, Placement> {
    wanted
        .listed
        .iter()
        .map(|(name, release)| (name.clone(), release.placement()))
        .collect()
}
