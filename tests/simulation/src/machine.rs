//! A simulated node without its agent: its files, its Kong and its clients.
//!
//! A *placement* identifies the files of one release on the node, and a *link directory* maps each
//! plugin to a placement. An *entity* is a plugin configuration in Kong; an argument `in_use` lists
//! the plugins that have any.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_kong_model::{KongModel, UNMANAGED_PLUGIN, WorkerSet};
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{KongFacts, Placement, ReleaseRef};
use kctl_protocol::time::Timestamp;
use kctl_reconcile::gateway::KongObservation;
use kctl_reconcile::wanted::WantedPlugins;

use super::clients::Clients;

/// The plugins that a set of workers has loaded, with the placement of those that kctl manages.
pub type Workers = WorkerSet<Placement>;

#[derive(Clone, Debug)]
pub struct Machine {
    pub has_admin_api: bool,
    pub kong: KongModel<Placement>,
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
    /// The pid of the worker that serves them.
    pub worker: i32,
    /// Nothing starts Kong before this time.
    pub stopped_until: Timestamp,
    /// Clients keep a websocket to every set of workers.
    pub has_websockets: bool,
    /// How many sets at the beginning of `kong.old_workers` such websockets keep alive.
    pub long_lived_sets: usize,
}

impl Machine {
    pub fn new(has_admin_api: bool) -> Self {
        Self {
            has_admin_api,
            kong: KongModel::new(ReleaseRef::placement),
            stored: BTreeMap::new(),
            link_dirs: BTreeMap::new(),
            broken: BTreeSet::new(),
            is_unaccepted: false,
            clients: None,
            worker: 0,
            stopped_until: Timestamp(0),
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

    /// The plugins that new workers would load; `None` if Kong rejects its configuration.
    fn load_plugins(&self, in_use: &BTreeSet<PluginName>) -> Option<Workers> {
        self.kong.load_prepared(in_use, |link_dir, name| {
            let placement = self.link_dirs.get(link_dir)?.get(name)?;
            let is_stored = self.stored.get(name)?.contains(placement);
            let is_broken = self.broken.contains(&placement.digest);
            (is_stored && !is_broken).then(|| placement.clone())
        })
    }

    /// Whether a scratch Kong loads `wanted`.
    pub fn passes_preflight(&self, wanted: &WantedPlugins) -> bool {
        wanted.listed.iter().all(|(name, release)| {
            self.has_files(name, release) && !self.broken.contains(&release.digest)
        })
    }

    /// Reloads Kong. Returns `false` if Kong rejects the new configuration.
    pub fn reload(&mut self, in_use: &BTreeSet<PluginName>) -> bool {
        if !self.kong.is_up {
            return false;
        }
        let Some(new) = self.load_plugins(in_use) else {
            return false;
        };
        self.kong.reload(new, None);
        self.worker += 1;
        self.long_lived_sets += usize::from(self.has_websockets);
        true
    }

    /// Lets the old workers end that no websocket keeps.
    pub fn end_short_requests(&mut self) {
        self.kong.old_workers.truncate(self.long_lived_sets);
    }

    /// Starts Kong, unless it rejects the prepared configuration.
    pub fn start(&mut self, in_use: &BTreeSet<PluginName>) {
        if let Some(loaded) = self.load_plugins(in_use) {
            self.kong.start(loaded);
            self.worker += 1;
        }
    }

    /// Whether the verified releases are still loaded.
    pub fn still_runs(&self, proven: &WantedPlugins) -> bool {
        proven.listed.is_empty() || (self.kong.is_up && self.kong.has_loaded_all(proven))
    }

    /// Whether workers of any age run this plugin of kctl.
    pub fn runs(&self, plugin: &PluginName) -> bool {
        self.kong.running_releases().any(|(name, _)| name == plugin)
    }

    /// Whether workers of any age run the plugin from these files.
    pub fn runs_placement(&self, plugin: &PluginName, placement: &Placement) -> bool {
        self.kong
            .running_releases()
            .any(|running| running == (plugin, placement))
    }

    /// Whether Kong has loaded or prepared any plugin of kctl.
    pub fn uses_managed_plugins(&self) -> bool {
        self.kong
            .loaded
            .keys()
            .chain(&self.kong.prepared.listed)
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
            &self.kong.conf.link_dir,
            &self.kong.prepared.link_dir,
            &proven.link_dir,
        ]
        .into_iter()
        .flatten()
        .cloned()
        .collect()
    }

    pub fn observe(&self, in_use: &BTreeSet<PluginName>) -> KongObservation {
        let settings = KongFacts {
            has_admin_api: self.has_admin_api,
            datastore: "d".into(),
            propagation_ms: 1_000,
            ..KongFacts::default()
        };
        KongObservation {
            old_worker_sets: self.long_lived_sets,
            ..self.kong.observe(settings, in_use)
        }
    }
}

fn links(wanted: &WantedPlugins) -> BTreeMap<PluginName, Placement> {
    wanted
        .listed
        .iter()
        .map(|(name, release)| (name.clone(), release.placement()))
        .collect()
}
