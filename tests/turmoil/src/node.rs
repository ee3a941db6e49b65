//! A node without its agent: Kong's written and prepared configurations, and the plugins of its workers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use kctl_node_agent::gateway::{KongObservation, WantedPlugins};
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{KongFacts, KongState, ReleaseRef};

/// A plugin that is listed by hand on every node and not managed by kctl.
pub const FOREIGN: &str = "byhand";
/// Time until every worker knows that an entity was deleted.
const PROPAGATION_MS: u64 = 200;

/// The plugins that a set of workers has loaded, with the digest of those that kctl manages.
pub type Workers = BTreeMap<PluginName, Option<Digest>>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conf {
    pub listed: BTreeSet<PluginName>,
    pub link_dir: Option<PathBuf>,
}

impl Conf {
    /// The configuration after the agent removed and added names.
    #[must_use]
    pub fn edited(&self, wanted: &WantedPlugins) -> Self {
        let kept = self
            .listed
            .iter()
            .filter(|name| !wanted.unlisted.contains(*name));
        let listed = kept.chain(wanted.listed.keys()).cloned().collect();
        Self {
            listed,
            link_dir: wanted.link_dir.clone(),
        }
    }

    fn names(&self) -> Vec<String> {
        self.listed.iter().map(ToString::to_string).collect()
    }
}

#[derive(Debug)]
pub struct Node {
    pub name: String,
    pub admin: bool,
    pub up: bool,
    pub pid: u32,
    /// kong.conf.
    pub conf: Conf,
    /// The prepared configuration, which the next reload or start loads.
    pub prepared: Conf,
    pub loaded: Workers,
    /// Workers of former configurations that still serve, and when they end, in milliseconds of the run.
    pub old: Vec<(Workers, u64)>,
    /// Names from an edit that was neither verified nor rolled back.
    pub unproven: BTreeSet<PluginName>,
    pub state_dir: PathBuf,
    pub lua_dir: PathBuf,
}

impl Node {
    pub fn new(name: &str, admin: bool, root: &Path) -> Self {
        let foreign: PluginName = FOREIGN.parse().expect("a valid name");
        let conf = Conf {
            listed: BTreeSet::from([foreign.clone()]),
            link_dir: None,
        };
        Self {
            name: name.to_owned(),
            admin,
            up: true,
            pid: 1,
            prepared: conf.clone(),
            conf,
            loaded: Workers::from([(foreign, None)]),
            old: Vec::new(),
            unproven: BTreeSet::new(),
            state_dir: root.join(name).join("state"),
            lua_dir: root.join(name).join("lua"),
        }
    }

    pub fn has_admin_api(&self) -> bool {
        self.admin && self.up
    }

    /// Where the agent keeps a release.
    pub fn release(&self, plugin: &PluginName, digest: &Digest) -> PathBuf {
        let slot = self
            .lua_dir
            .join("store")
            .join(plugin.as_str())
            .join(digest.hex());
        slot.join("kong/plugins").join(plugin.as_str())
    }

    /// Releases on the disk, by digest.
    pub fn stored(&self, plugin: &PluginName) -> BTreeSet<Digest> {
        let entries = fs::read_dir(self.lua_dir.join("store").join(plugin.as_str()))
            .into_iter()
            .flatten();
        entries
            .flatten()
            .filter_map(|e| e.file_name().to_str()?.parse().ok())
            .collect()
    }

    /// The plugins that workers would load with this configuration; `None` if Kong rejects it.
    fn resolve(&self, conf: &Conf, in_use: &BTreeSet<PluginName>, poison: bool) -> Option<Workers> {
        if !in_use.is_subset(&conf.listed) {
            return None;
        }
        let load = |name: &PluginName| {
            if name.as_str() == FOREIGN {
                return Some((name.clone(), None));
            }
            let digest = linked(conf.link_dir.as_deref()?, name)?;
            (!poison || !self.is_poisoned(name, &digest)).then(|| (name.clone(), Some(digest)))
        };
        conf.listed.iter().map(load).collect()
    }

    /// Whether the release passes every preflight, but does not load in a reload on this node.
    fn is_poisoned(&self, plugin: &PluginName, digest: &Digest) -> bool {
        let handler = fs::read_to_string(self.release(plugin, digest).join("handler.lua"));
        handler.is_ok_and(|text| text.contains(&format!("poison for {}\n", self.name)))
    }

    /// Whether a scratch Kong loads `wanted`.
    pub fn tries(&self, wanted: &WantedPlugins) -> bool {
        let links = |(name, release): (&PluginName, &ReleaseRef)| {
            let link_dir = wanted.link_dir.as_deref();
            link_dir.and_then(|g| linked(g, name)) == Some(release.digest)
        };
        wanted.listed.iter().all(links)
    }

    /// Reloads Kong. Returns `false` if Kong rejects the new configuration. The old workers end at `until`.
    pub fn hup(&mut self, in_use: &BTreeSet<PluginName>, until: u64) -> bool {
        let Some(new) = self
            .resolve(&self.prepared, in_use, true)
            .filter(|_| self.up)
        else {
            return false;
        };
        let former = std::mem::replace(&mut self.loaded, new);
        self.old.push((former, until));
        true
    }

    pub fn stop(&mut self) {
        self.up = false;
        self.loaded.clear();
        self.old.clear();
    }

    /// Starts Kong, if its configuration loads. Returns whether it runs now.
    pub fn start(&mut self, in_use: &BTreeSet<PluginName>) -> bool {
        if let Some(loaded) = self.resolve(&self.prepared, in_use, false) {
            (self.up, self.loaded) = (true, loaded);
            self.pid += 1;
        }
        self.up
    }

    /// The agent's verification: the loaded, the prepared and the written configuration all match `wanted`.
    pub fn proves(&self, wanted: &WantedPlugins) -> bool {
        let is_loaded = |(name, release): (&PluginName, &ReleaseRef)| {
            self.loaded.get(name) == Some(&Some(release.digest))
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

    /// All releases that workers of any age run.
    pub fn running(&self) -> impl Iterator<Item = (&PluginName, &Digest)> {
        let all = std::iter::once(&self.loaded).chain(self.old.iter().map(|(workers, _)| workers));
        all.flatten()
            .filter_map(|(name, digest)| Some((name, digest.as_ref()?)))
    }

    pub fn observe(&self, in_use: &BTreeSet<PluginName>) -> KongObservation {
        let names = |set: &BTreeSet<PluginName>| set.iter().map(ToString::to_string).collect();
        KongObservation {
            facts: KongFacts {
                version: "3.9.1".into(),
                state: if self.up {
                    KongState::Running
                } else {
                    KongState::Down
                },
                ready: self.up,
                has_admin_api: self.has_admin_api(),
                database: "postgres".into(),
                datastore: "d".into(),
                old_workers: u32::try_from(self.old.len()).unwrap_or(u32::MAX),
                propagation_ms: PROPAGATION_MS,
                master_pid: self.pid,
                ..KongFacts::default()
            },
            conf_plugins: Some(self.conf.names()),
            prepared_plugins: Some(self.prepared.names()),
            conf_link_dir: self.conf.link_dir.clone(),
            prepared_link_dir: self.prepared.link_dir.clone(),
            conf_nginx: Some(BTreeSet::new()),
            loaded: self
                .up
                .then(|| self.loaded.keys().map(|n| (n.to_string(), None)).collect()),
            enabled_in_cluster: self.has_admin_api().then(|| names(in_use)),
            unproven: names(&self.unproven),
            ..KongObservation::default()
        }
    }
}

/// The release that a link directory links under a name, if its files are there.
fn linked(link_dir: &Path, plugin: &PluginName) -> Option<Digest> {
    let dir = fs::canonicalize(link_dir.join("kong/plugins").join(plugin.as_str())).ok()?;
    dir.ancestors()
        .filter_map(Path::file_name)
        .find_map(|name| name.to_str()?.parse().ok())
}
