//! One node: a model of Kong, with real files of plugins.
//!
//! The agent links the releases that Kong should load into a *link directory*. An argument `in_use`
//! lists the plugins that have configurations (*entities*); Kong rejects a list without them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use kctl_kong_model::KongModel;
use kctl_protocol::digest::Digest;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::KongFacts;
use kctl_reconcile::gateway::KongObservation;
use kctl_reconcile::wanted::WantedPlugins;

/// Time until every worker knows that an entity was deleted.
const PROPAGATION_MS: u64 = 200;

#[derive(Debug)]
pub struct Node {
    pub name: String,
    pub is_admin_enabled: bool,
    pub kong: KongModel<Digest>,
    /// Names from an edit that was neither verified nor rolled back.
    pub unproven: BTreeSet<PluginName>,
    pub state_dir: PathBuf,
    pub lua_dir: PathBuf,
}

impl Node {
    pub fn new(name: &str, is_admin_enabled: bool, root: &Path) -> Self {
        Self {
            name: name.to_owned(),
            is_admin_enabled,
            kong: KongModel::new(|release| release.digest),
            unproven: BTreeSet::new(),
            state_dir: root.join(name).join("state"),
            lua_dir: root.join(name).join("lua"),
        }
    }

    pub fn has_admin_api(&self) -> bool {
        self.is_admin_enabled && self.kong.is_up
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

    /// Whether a test has marked the release's handler to fail in a reload on this node. Such a
    /// release still passes the test in a scratch Kong, so it forces a rollback. If Kong was down
    /// meanwhile and has started with it, it loads like any other.
    fn is_poisoned(&self, plugin: &PluginName, digest: &Digest) -> bool {
        if self.kong.loaded.get(plugin) == Some(&Some(*digest)) {
            return false;
        }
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
        if !self.kong.is_up {
            return false;
        }
        let workers = self.kong.load_prepared(in_use, |link_dir, name| {
            linked_release(link_dir, name).filter(|digest| !self.is_poisoned(name, digest))
        });
        let Some(workers) = workers else {
            return false;
        };
        self.kong.reload(workers, Some(until));
        true
    }

    /// Starts Kong, if its configuration loads. Returns whether it runs now.
    pub fn start(&mut self, in_use: &BTreeSet<PluginName>) -> bool {
        if let Some(loaded) = self.kong.load_prepared(in_use, linked_release) {
            self.kong.start(loaded);
        }
        self.kong.is_up
    }

    /// What the agent sees of this Kong.
    pub fn observe(&self, in_use: &BTreeSet<PluginName>) -> KongObservation {
        let settings = KongFacts {
            version: "3.9.1".into(),
            has_admin_api: self.is_admin_enabled,
            database: "postgres".into(),
            datastore: "d".into(),
            propagation_ms: PROPAGATION_MS,
            ..KongFacts::default()
        };
        KongObservation {
            unproven: self.unproven.iter().map(ToString::to_string).collect(),
            ..self.kong.observe(settings, in_use)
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
