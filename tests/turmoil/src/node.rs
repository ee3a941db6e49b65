//! The model of one node's Kong.
//!
//! A list of plugins passes three stages, as in a real Kong: it is written to kong.conf, *prepared*
//! into the prefix, and *loaded* by a reload or a start. The plugins' files are real.
//!
//! The agent links the releases that Kong should load into a *link directory*. An argument `in_use`
//! lists the plugins that have configurations (*entities*); Kong rejects a list without them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use kctl_agent_core::gateway::KongObservation;
use kctl_agent_core::wanted::WantedPlugins;
use kctl_shared::digest::Digest;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{KongFacts, KongState};

/// A plugin that is listed by hand on every node and not managed by kctl.
pub const UNMANAGED_PLUGIN: &str = "byhand";
/// Time until every worker knows that an entity was deleted.
const PROPAGATION_MS: u64 = 200;

/// The plugins that a set of workers has loaded, with the digest of those that kctl manages.
pub type WorkerSet = BTreeMap<PluginName, Option<Digest>>;

/// How Kong comes to load a configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    Start,
    Reload,
}

/// The settings of kong.conf that the agent edits.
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
    pub is_admin_enabled: bool,
    pub is_up: bool,
    pub pid: u32,
    /// kong.conf.
    pub conf: Conf,
    /// The prepared configuration, which the next reload or start loads.
    pub prepared: Conf,
    pub loaded: WorkerSet,
    /// Workers of former configurations that still serve, and when they end, in milliseconds of the
    /// run.
    pub old_worker_sets: Vec<(WorkerSet, u64)>,
    /// Names from an edit that was neither verified nor rolled back.
    pub unproven: BTreeSet<PluginName>,
    pub state_dir: PathBuf,
    pub lua_dir: PathBuf,
}

impl Node {
    pub fn new(name: &str, is_admin_enabled: bool, root: &Path) -> Self {
        let unmanaged: PluginName = UNMANAGED_PLUGIN.parse().expect("a valid name");
        let conf = Conf {
            listed: BTreeSet::from([unmanaged.clone()]),
            link_dir: None,
        };
        Self {
            name: name.to_owned(),
            is_admin_enabled,
            is_up: true,
            pid: 1,
            prepared: conf.clone(),
            conf,
            loaded: WorkerSet::from([(unmanaged, None)]),
            old_worker_sets: Vec::new(),
            unproven: BTreeSet::new(),
            state_dir: root.join(name).join("state"),
            lua_dir: root.join(name).join("lua"),
        }
    }

    pub fn has_admin_api(&self) -> bool {
        self.is_admin_enabled && self.is_up
    }

    /// Where the agent keeps a release.
    pub fn release_dir(&self, plugin: &PluginName, digest: &Digest) -> PathBuf {
        let slot = self
            .lua_dir
            .join("store")
            .join(plugin.as_str())
            .join(digest.hex());
        slot.join("kong/plugins").join(plugin.as_str())
    }

    /// Releases on the disk, by digest.
    pub fn stored_releases(&self, plugin: &PluginName) -> BTreeSet<Digest> {
        let entries = fs::read_dir(self.lua_dir.join("store").join(plugin.as_str()))
            .into_iter()
            .flatten();
        entries
            .flatten()
            .filter_map(|e| e.file_name().to_str()?.parse().ok())
            .collect()
    }

    /// The plugins that workers would load with this configuration; `None` if Kong rejects it.
    fn resolve(&self, conf: &Conf, in_use: &BTreeSet<PluginName>, load: Load) -> Option<WorkerSet> {
        if !in_use.is_subset(&conf.listed) {
            return None;
        }
        let mut workers = WorkerSet::new();
        for name in &conf.listed {
            if name.as_str() == UNMANAGED_PLUGIN {
                workers.insert(name.clone(), None);
                continue;
            }
            let digest = linked_release(conf.link_dir.as_deref()?, name)?;
            if load == Load::Reload && self.is_poisoned(name, &digest) {
                return None;
            }
            workers.insert(name.clone(), Some(digest));
        }
        Some(workers)
    }

    /// Whether a test has marked the release's handler to fail in a reload on this node. Such a
    /// release still passes the test in a scratch Kong, so it forces a rollback.
    fn is_poisoned(&self, plugin: &PluginName, digest: &Digest) -> bool {
        let handler = fs::read_to_string(self.release_dir(plugin, digest).join("handler.lua"));
        handler.is_ok_and(|text| text.contains(&format!("poison for {}\n", self.name)))
    }

    /// Whether a scratch Kong loads `wanted`.
    pub fn passes_preflight(&self, wanted: &WantedPlugins) -> bool {
        let link_dir = wanted.link_dir.as_deref();
        wanted.listed.iter().all(|(name, release)| {
            link_dir.and_then(|dir| linked_release(dir, name)) == Some(release.digest)
        })
    }

    /// Reloads Kong. Returns `false` if Kong rejects the new configuration. The old workers end at
    /// `until`.
    pub fn reload(&mut self, in_use: &BTreeSet<PluginName>, until: u64) -> bool {
        if !self.is_up {
            return false;
        }
        let Some(new) = self.resolve(&self.prepared, in_use, Load::Reload) else {
            return false;
        };
        let former = std::mem::replace(&mut self.loaded, new);
        self.old_worker_sets.push((former, until));
        true
    }

    pub fn stop(&mut self) {
        self.is_up = false;
        self.loaded.clear();
        self.old_worker_sets.clear();
    }

    /// Starts Kong, if its configuration loads. Returns whether it runs now.
    pub fn start(&mut self, in_use: &BTreeSet<PluginName>) -> bool {
        if let Some(loaded) = self.resolve(&self.prepared, in_use, Load::Start) {
            self.is_up = true;
            self.loaded = loaded;
            self.pid += 1;
        }
        self.is_up
    }

    /// The agent's verification: the loaded, the prepared and the written configuration all match
    /// `wanted`.
    pub fn is_proven(&self, wanted: &WantedPlugins) -> bool {
        let is_configured = self.conf == self.prepared && self.conf.link_dir == wanted.link_dir;
        let runs_all_listed = wanted
            .listed
            .iter()
            .all(|(name, release)| self.loaded.get(name) == Some(&Some(release.digest)));
        let has_any_unlisted = wanted
            .unlisted
            .iter()
            .any(|name| self.loaded.contains_key(name) || self.conf.listed.contains(name));
        self.is_up && is_configured && runs_all_listed && !has_any_unlisted
    }

    /// All releases that workers of any age run.
    pub fn running_releases(&self) -> impl Iterator<Item = (&PluginName, &Digest)> {
        let all = std::iter::once(&self.loaded)
            .chain(self.old_worker_sets.iter().map(|(workers, _)| workers));
        all.flatten()
            .filter_map(|(name, digest)| Some((name, digest.as_ref()?)))
    }

    /// What the agent sees of this Kong. `in_use` are the plugins that have entities.
    pub fn observe(&self, in_use: &BTreeSet<PluginName>) -> KongObservation {
        let names = |set: &BTreeSet<PluginName>| set.iter().map(ToString::to_string).collect();
        KongObservation {
            facts: KongFacts {
                version: "3.9.1".into(),
                state: if self.is_up {
                    KongState::Running
                } else {
                    KongState::Down
                },
                ready: self.is_up,
                has_admin_api: self.has_admin_api(),
                database: "postgres".into(),
                datastore: "d".into(),
                old_workers: u32::try_from(self.old_worker_sets.len()).unwrap_or(u32::MAX),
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
                .is_up
                .then(|| self.loaded.keys().map(|n| (n.to_string(), None)).collect()),
            enabled_in_cluster: self.has_admin_api().then(|| names(in_use)),
            unproven: names(&self.unproven),
            ..KongObservation::default()
        }
    }
}

/// The release that a link directory links under a name, if its files are there.
fn linked_release(link_dir: &Path, plugin: &PluginName) -> Option<Digest> {
    let dir = fs::canonicalize(link_dir.join("kong/plugins").join(plugin.as_str())).ok()?;
    dir.ancestors()
        .filter_map(Path::file_name)
        .find_map(|name| name.to_str()?.parse().ok())
}
