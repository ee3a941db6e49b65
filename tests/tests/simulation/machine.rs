//! A node without its agent: files, Kong's written and prepared configurations, and the plugins of its workers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use kctl_node_agent::gateway::{KongObservation, WantedPlugins};
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{KongFacts, KongState, Placement, ReleaseRef};

use super::traffic::Clients;

/// A plugin that is listed by hand on every node and not managed by kctl.
pub const FOREIGN: &str = "byhand";

/// The plugins that a set of workers has loaded, with the placement of those that kctl manages.
pub type Workers = BTreeMap<PluginName, Option<Placement>>;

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
    pub admin: bool,
    pub up: bool,
    pub pid: u32,
    pub conf: Conf,
    /// The prepared configuration, which the next reload or start loads.
    pub prepared: Conf,
    pub loaded: Workers,
    /// Workers of former configurations that still serve.
    pub old: Vec<Workers>,
    pub stored: BTreeMap<PluginName, BTreeSet<Placement>>,
    pub link_dirs: BTreeMap<PathBuf, BTreeMap<PluginName, Placement>>,
    /// Releases that do not load on this node.
    pub broken: BTreeSet<Digest>,
    /// The machine was reinstalled or set back to an older state, and the cluster has not accepted it since.
    pub is_strange: bool,
    /// It may have plugins that were removed from the other nodes while it was out of the cluster, or that an older
    /// state brought back.
    pub may_have_more: bool,
    /// Its agent has commands that take it out of a load balancer.
    pub drains: bool,
    pub clients: Option<Clients>,
    /// Clients keep a websocket to every set of workers.
    pub has_websockets: bool,
    /// How many of the `old` sets such a websocket keeps.
    pub long_lived_sets: usize,
}

impl Machine {
    pub fn new(admin: bool) -> Self {
        let foreign = PluginName::parse(FOREIGN).unwrap();
        let conf = Conf {
            listed: BTreeSet::from([foreign.clone()]),
            link_dir: None,
        };
        Self {
            admin,
            up: true,
            pid: 1,
            prepared: conf.clone(),
            conf,
            loaded: Workers::from([(foreign, None)]),
            old: Vec::new(),
            stored: BTreeMap::new(),
            link_dirs: BTreeMap::new(),
            broken: BTreeSet::new(),
            is_strange: false,
            clients: None,
            has_websockets: false,
            long_lived_sets: 0,
            may_have_more: false,
            drains: false,
        }
    }

    pub fn has(&self, plugin: &PluginName, release: &ReleaseRef) -> bool {
        self.stored
            .get(plugin)
            .is_some_and(|s| s.contains(&release.placement()))
    }

    /// The plugins that workers would load with this configuration; `None` if Kong rejects it.
    fn resolve(&self, conf: &Conf, in_use: &BTreeSet<PluginName>) -> Option<Workers> {
        if !in_use.is_subset(&conf.listed) {
            return None;
        }
        let links = conf.link_dir.as_ref().and_then(|g| self.link_dirs.get(g));
        let load = |name: &PluginName| {
            if name.as_str() == FOREIGN {
                return Some((name.clone(), None));
            }
            let placement = links?.get(name)?;
            let whole = self.stored.get(name).is_some_and(|s| s.contains(placement));
            (whole && !self.broken.contains(&placement.digest))
                .then(|| (name.clone(), Some(placement.clone())))
        };
        conf.listed.iter().map(load).collect()
    }

    /// Whether a scratch Kong loads `wanted`.
    pub fn tries(&self, wanted: &WantedPlugins) -> bool {
        wanted
            .listed
            .iter()
            .all(|(name, r)| self.has(name, r) && !self.broken.contains(&r.digest))
    }

    /// Reloads Kong. Returns `false` if Kong rejects the new configuration.
    pub fn hup(&mut self, in_use: &BTreeSet<PluginName>) -> bool {
        let Some(new) = self.resolve(&self.prepared, in_use).filter(|_| self.up) else {
            return false;
        };
        let former = std::mem::replace(&mut self.loaded, new);
        self.old.push(former);
        self.long_lived_sets += usize::from(self.has_websockets);
        true
    }

    /// Lets the old workers end that no websocket keeps.
    pub fn end_short_requests(&mut self) {
        self.old.truncate(self.long_lived_sets);
    }

    pub fn stop(&mut self) {
        self.up = false;
        self.loaded.clear();
        self.old.clear();
    }

    pub fn start(&mut self, in_use: &BTreeSet<PluginName>) {
        if let Some(loaded) = self.resolve(&self.prepared, in_use) {
            (self.up, self.loaded) = (true, loaded);
            self.pid += 1;
        }
    }

    /// The agent's verification: the loaded, the prepared and the written configuration all match `wanted`.
    pub fn proves(&self, wanted: &WantedPlugins) -> bool {
        let is_loaded = |(name, release): (&PluginName, &ReleaseRef)| {
            self.loaded
                .get(name)
                .is_some_and(|l| l.as_ref() == Some(&release.placement()))
        };
        self.up
            && self.conf == self.prepared
            && self.conf.link_dir == wanted.link_dir
            && wanted.listed.iter().all(is_loaded)
            && !wanted
                .unlisted
                .iter()
                .any(|n| self.loaded.contains_key(n) || self.conf.listed.contains(n))
    }

    /// Whether the verified releases are still loaded.
    pub fn still_runs(&self, proven: &WantedPlugins) -> bool {
        proven.listed.is_empty()
            || (self.up
                && proven.listed.iter().all(|(name, release)| {
                    self.loaded
                        .get(name)
                        .is_some_and(|l| l.as_ref() == Some(&release.placement()))
                }))
    }

    /// Whether workers of any age run the plugin.
    pub fn runs(&self, plugin: &PluginName) -> bool {
        self.loaded.contains_key(plugin) || self.old.iter().any(|w| w.contains_key(plugin))
    }

    pub fn link(&mut self, number: u64, wanted: &WantedPlugins) -> Option<PathBuf> {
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
            .is_some_and(|there| *there == links(wanted))
    }

    /// Link directories that something may still read.
    pub fn used(&self, proven: &WantedPlugins) -> BTreeSet<PathBuf> {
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
                state: if self.up {
                    KongState::Running
                } else {
                    KongState::Down
                },
                ready: self.up,
                has_admin_api: self.admin && self.up,
                datastore: "d".into(),
                old_workers: self.old.len() as u32,
                propagation_ms: 1_000,
                master_pid: self.pid,
                ..KongFacts::default()
            },
            old_sets: self.long_lived_sets,
            conf_plugins: Some(self.conf.names()),
            prepared_plugins: Some(self.prepared.names()),
            conf_link_dir: self.conf.link_dir.clone(),
            prepared_link_dir: self.prepared.link_dir.clone(),
            conf_nginx: Some(BTreeSet::new()),
            loaded: self
                .up
                .then(|| self.loaded.keys().map(|n| (n.to_string(), None)).collect()),
            enabled_in_cluster: (self.admin && self.up).then(|| names(in_use)),
            ..KongObservation::default()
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
