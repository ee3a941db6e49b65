//! Manages plugin files on the node: how each install method places and removes them. The method
//! `store` unpacks a release, `luarocks` installs it as a rock, and `path` uses files that the user
//! has put on the node.
//!
//! The agent keeps one directory, a slot, for each [`Placement`]: a release with its method. The
//! slot has the release's staged files, or with `path` only their location. Kong loads the staged
//! files, or copies of them in a LuaRocks tree that kctl shares with others. A release may bring
//! extras: modules outside `kong/plugins/<plugin>`.
//!
//! ```text
//! <lua_dir>/{store,luarocks,path}/<plugin>/…   one slot for each placement
//! <lua_dir>/gen/<n>/                           a link directory, for one list of plugins
//! <lua_dir>/gen/<n>/kong/plugins/<plugin>      a link to the plugin's files
//! <lua_dir>/gen/<n>/resty/foo.lua              a link to an extra
//! <lua_dir>/run/<id>/                          the server of a release in Go
//! <lua_dir>/staging, <lua_dir>/trash           temporary: files being placed, rehearsed or deleted
//! ```
//!
//! Directories have mode 0755 and files 0644 whatever the umask is, because Kong's workers run as
//! another user. A directory gets its final name only when it is complete and synced. Kong loads
//! the files of every method through links in a link directory, so one edit of `lua_package_path`
//! covers all of them, and they come before any other copy on the path.

mod discovered;
mod integrity;
mod link_dir;
mod luarocks;
mod path_method;
mod preview;
mod remove;
mod stage;
mod tree;
mod work_dir;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use kctl_host::disk::io_failure;
use kctl_host::durable;
use kctl_kong::slot::{self, SlotNote, TREE_LUA_DIR, modules_dir, read_extras, slot_path};
use kctl_package::hash_release;
use kctl_protocol::codes::Code;
use kctl_protocol::digest::{Digest, FileEntry};
use kctl_protocol::fault::Fault;
use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{DUMP_FILE, Failure, Placement};
use kctl_reconcile::wanted::WantedPlugins;
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::config::NodeAgentConfig;
use crate::relocation;
pub(crate) use discovered::build_go_artifact;
pub use link_dir::LinkTargets;
use luarocks::Luarocks;
pub use preview::Preview;
use tree::RockTree;

/// The plugin files of a node. Clones share their caches.
#[derive(Clone, Debug)]
pub struct Packages {
    /// The agent's `lua_dir`.
    root: PathBuf,
    luarocks: Luarocks,
    /// Notices about plugins whose files could not all be deleted. They stay until the plugin is
    /// placed again.
    notices: Arc<Mutex<BTreeMap<PluginName, Failure>>>,
    integrity_cache: Arc<Mutex<integrity::IntegrityCache>>,
    discovery_cache: Arc<Mutex<discovered::DiscoveryCache>>,
}

impl Packages {
    /// `luarocks` is the executable to use; without one, the agent searches for it when needed.
    ///
    /// # Errors
    /// `LUA_DIR` when the directories cannot be made.
    pub fn open(root: &Path, luarocks: Option<PathBuf>) -> Result<Self, Fault> {
        prepare_directories(root).map_err(|error| lua_dir_fault(root, &error))?;
        Ok(Self {
            luarocks: Luarocks {
                bin: luarocks,
                agent_config: None,
            },
            ..Self::read_only(root)
        })
    }

    /// Opens the Lua directory of an agent. If the directory has moved, copies the releases over
    /// from `former_lua_dir`.
    ///
    /// # Errors
    /// `LUA_DIR`.
    pub fn from_config(config: &NodeAgentConfig) -> Result<Self, Fault> {
        let mut packages = Self::open(&config.lua_dir, config.kong.luarocks.clone())?;
        packages.luarocks.agent_config = Some(config.clone().into());
        relocation::copy_releases(config, &packages.staging_dir())
            .map_err(|error| lua_dir_fault(&config.lua_dir, &error))?;
        Ok(packages)
    }

    /// Opens the directories read-only, while another process may work on them.
    pub fn read_only(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            luarocks: Luarocks::default(),
            notices: Arc::default(),
            integrity_cache: Arc::default(),
            discovery_cache: Arc::default(),
        }
    }

    fn slot(&self, plugin: &PluginName, placement: &Placement) -> PathBuf {
        self.root.join(slot_path(plugin, placement))
    }

    /// The directory for temporary files.
    pub fn staging_dir(&self) -> PathBuf {
        self.root.join("staging")
    }

    fn create_staging_dir(&self) -> Result<TempDir, Failure> {
        let dir = self.staging_dir();
        tempfile::tempdir_in(&dir).map_err(|e| io_failure("cannot work in", &dir, &e))
    }

    /// A handle for the plugin's files in the shared LuaRocks tree at `tree`. Several agents may
    /// use one tree, so each names itself as `owner` by its `lua_dir`.
    fn tree<'a>(&'a self, plugin: &'a PluginName, tree: &'a Path) -> RockTree<'a> {
        RockTree {
            luarocks: &self.luarocks,
            owner: &self.root,
            tree,
            plugin,
        }
    }

    /// Lists the placements that have a slot. It does not check their files; [`Self::verify`] does.
    pub fn stored(&self) -> BTreeMap<PluginName, BTreeSet<Placement>> {
        slot::list_placements(&self.root)
    }

    pub fn notices(&self) -> Vec<Failure> {
        self.notices.lock().values().cloned().collect()
    }

    /// Sets or clears the plugin's notice.
    fn set_notice(&self, plugin: &PluginName, notice: Option<Failure>) {
        let mut notices = self.notices.lock();
        match notice {
            Some(notice) => notices.insert(plugin.clone(), notice),
            None => notices.remove(plugin),
        };
    }

    /// The staged `kong/plugins/<plugin>`. It is in the slot, except with the method `path`: that
    /// slot has only a [`SlotNote`], a file that records where the user's directory is.
    fn staged_dir(&self, plugin: &PluginName, placement: &Placement) -> PathBuf {
        let slot = self.slot(plugin, placement);
        if let Method::Path { .. } = placement.method
            && let Some(users_dir) = SlotNote::read(&slot).and_then(|note| note.found)
        {
            return users_dir;
        }
        slot.join(modules_dir(&placement.method))
            .join("kong/plugins")
            .join(plugin.as_str())
    }

    /// The Lua root of the staged files: the directory that contains `kong/plugins` and the extras.
    fn staged_root(&self, plugin: &PluginName, placement: &Placement) -> PathBuf {
        let dir = self.staged_dir(plugin, placement);
        path_method::lua_root(&dir, plugin)
            .unwrap_or(&dir)
            .to_path_buf()
    }

    /// The paths of the release's modules outside `kong/plugins/<plugin>`.
    fn extras(&self, plugin: &PluginName, placement: &Placement) -> Vec<String> {
        read_extras(&self.slot(plugin, placement))
    }

    /// The Lua root that Kong loads from.
    fn placed_root(&self, plugin: &PluginName, placement: &Placement) -> PathBuf {
        match placement.method.shared_tree() {
            Some(tree) => tree.join(TREE_LUA_DIR),
            None => self.staged_root(plugin, placement),
        }
    }

    /// The plugin's own directory that Kong loads. In a shared tree, it need not exist yet.
    /// Otherwise it is the staged directory, or `None` if that is missing.
    fn placed_dir(&self, plugin: &PluginName, placement: &Placement) -> Option<PathBuf> {
        match placement.method.shared_tree() {
            Some(tree) => Some(self.tree(plugin, tree).dir()),
            None => Some(self.staged_dir(plugin, placement)).filter(|dir| dir.is_dir()),
        }
    }

    /// Whether the staged files still match the release.
    pub fn verify(&self, plugin: &PluginName, placement: &Placement) -> bool {
        if self.is_in_go(plugin, placement) {
            // An executable is large, so use the check that caches its result until the files'
            // metadata changes.
            self.is_intact(plugin, placement)
        } else {
            self.has_digest(plugin, placement)
        }
    }

    /// Whether the release is a plugin in Go. Only such a release has a [`DUMP_FILE`], which tells
    /// Kong its name, version and schema.
    fn is_in_go(&self, plugin: &PluginName, placement: &Placement) -> bool {
        placement.method.is_store() && self.staged_dir(plugin, placement).join(DUMP_FILE).is_file()
    }

    /// Hashes the staged files. Returns the digest of them all, the list of those in the plugin's
    /// directory, and the list of the extras.
    fn hash_staged(
        &self,
        plugin: &PluginName,
        placement: &Placement,
    ) -> io::Result<(Digest, Vec<FileEntry>, Vec<FileEntry>)> {
        let dir = self.staged_dir(plugin, placement);
        let root = self.staged_root(plugin, placement);
        hash_release(&dir, plugin, &root, &self.extras(plugin, placement))
    }

    fn has_digest(&self, plugin: &PluginName, placement: &Placement) -> bool {
        let hashes = self.hash_staged(plugin, placement);
        hashes.is_ok_and(|(digest, ..)| digest == placement.digest)
    }

    /// Whether a change from `before` to `wanted` overwrites files that Kong loads. That happens if
    /// a plugin gets another release in the same shared tree, which holds only one.
    pub fn replaces_loaded_files(&self, wanted: &WantedPlugins, before: &WantedPlugins) -> bool {
        before.listed.iter().any(|(plugin, old)| {
            let Some(new) = wanted.listed.get(plugin) else {
                return false;
            };
            let Some(tree) = old.method.shared_tree() else {
                return false;
            };
            new.method.shared_tree() == Some(tree) && new.digest != old.digest
        })
    }
}

fn prepare_directories(root: &Path) -> io::Result<()> {
    for dir in Method::NAMES.iter().chain(&["gen", "staging", "trash"]) {
        durable::make_directories(&root.join(dir))?;
    }
    // Delete what a crash left unfinished. Nothing refers to it.
    for dir in ["staging", "trash"] {
        for entry in fs::read_dir(root.join(dir))?.flatten() {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

fn lua_dir_fault(lua_dir: &Path, error: &io::Error) -> Fault {
    Fault::at_path(Code::LUA_DIR, lua_dir, error).hint("check the agent's lua_dir")
}
