//! Builds the node's plugin files as a change would leave them, so that a temporary Kong can
//! rehearse the change.
//!
//! The preview is a second, temporary `lua_dir`, with its own [`Packages`]. New releases are
//! unpacked into it with the checks of a real install. Releases that stay are links to the node's
//! own directories. It lies in the node's directory for temporary files, which the agent's loop
//! never scans, and which the agent empties when it starts.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use kctl_host::disk::io_failure;
use kctl_host::durable;
use kctl_kong::installation::resolve::find_handler;
use kctl_net::blob::Blob;
use kctl_protocol::method::Method;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Failure, Placement, ReleaseRef};
use kctl_reconcile::wanted::{PreviewedPlugins, ProvenPlugins, WantedPlugins};
use tempfile::TempDir;

use super::link_dir::{build_stubs, list_plugin_files};
use super::{LinkTargets, Packages};

/// Kong loads a list of plugins through a numbered directory of links. A preview has just one.
const ONLY_LINK_DIR: u64 = 1;

/// Dropping it deletes its files.
#[derive(Debug)]
pub struct Preview<'a> {
    /// The node's real files, which the preview only reads.
    node: &'a Packages,
    /// The plugins that the node's Kong was last seen to run.
    proven: &'a ProvenPlugins,
    directory: TempDir,
    /// The files in `directory`.
    packages: Packages,
    /// The list of plugins after the change.
    plugins: WantedPlugins,
    /// The files of removed plugins that Lua would still find on the user's own path.
    hidden_files: Vec<String>,
}

impl<'a> Preview<'a> {
    /// Begins with the `proven` plugins of the `node`.
    ///
    /// # Errors
    /// `DISK_FULL`, `PLACING_FAILED`, `LUA_DIR`.
    pub fn create(node: &'a Packages, proven: &'a ProvenPlugins) -> Result<Self, Failure> {
        let directory = node.create_staging_dir()?;
        // Kong may run as another user.
        fs::set_permissions(directory.path(), Permissions::from_mode(0o755))
            .map_err(|error| io_failure("cannot work in", directory.path(), &error))?;
        let no_luarocks = None;
        let packages = Packages::open(directory.path(), no_luarocks)?;
        Ok(Self {
            node,
            proven,
            directory,
            packages,
            plugins: proven.plugins.clone(),
            hidden_files: Vec::new(),
        })
    }

    /// Adds a release. Always just unpacks it (`Method::Store`), because its own install method
    /// could touch the user's files.
    ///
    /// # Errors
    /// As [`Packages::stage`].
    pub async fn install(
        &mut self,
        plugin: &PluginName,
        release: &ReleaseRef,
        artifact: Blob,
    ) -> Result<(), Failure> {
        let release = release.clone().with_method(Method::Store);
        let no_lua_path = None;
        self.packages
            .stage(plugin, &release, artifact, no_lua_path)
            .await?;
        self.plugins.change(plugin, Some(&release));
        Ok(())
    }

    /// Unlists a plugin, and keeps Lua from loading its modules.
    ///
    /// # Errors
    /// `PLACING_FAILED` if its files cannot be read.
    pub fn remove(&mut self, plugin: &PluginName) -> Result<(), Failure> {
        // Hide a copy of the plugin on the user's own Lua path. That path has only absolute
        // entries, so the working directory `/` does not matter.
        let handler = find_handler(&self.proven.users_lua_path, Path::new("/"), plugin.as_str());
        if let Some(dir) = handler.as_deref().and_then(Path::parent) {
            self.hidden_files.extend(list_plugin_files(dir, plugin)?);
        }
        // Extras are the release's modules outside its own directory. In a shared LuaRocks tree,
        // Lua would still find them, so hide them too. With any other method they vanish with their
        // links, and hiding them could hide Kong's own modules of the same names.
        if let Some(release) = self.proven.plugins.listed.get(plugin)
            && release.method.shared_tree().is_some()
        {
            self.hidden_files
                .extend(self.node.extras(plugin, &release.placement()));
        }
        self.plugins.change(plugin, None);
        Ok(())
    }

    /// Creates the link directory. Call it once, after all changes.
    ///
    /// # Errors
    /// `MODULE_CONFLICT`, and those of [`Packages::create_link_dir`].
    pub fn link(&self) -> Result<PreviewedPlugins, Failure> {
        for (plugin, release) in &self.plugins.listed {
            self.link_slot_if_missing(plugin, &release.placement())?;
        }
        // A stub is a Lua file that comes first on the path, and fails like a missing module.
        let stubs = build_stubs(self.hidden_files.clone());
        let link_dir = self.packages.build_link_dir(
            ONLY_LINK_DIR,
            &self.plugins,
            LinkTargets::Preflight,
            &stubs,
        )?;
        Ok(PreviewedPlugins {
            plugins: WantedPlugins {
                link_dir: Some(link_dir),
                ..self.plugins.clone()
            },
            lua_dir: self.directory.path().to_owned(),
        })
    }

    /// Links the slot, the directory of a release, to the node's own, unless the preview has
    /// unpacked that release itself.
    fn link_slot_if_missing(
        &self,
        plugin: &PluginName,
        placement: &Placement,
    ) -> Result<(), Failure> {
        let slot = self.packages.slot(plugin, placement);
        if slot.exists() {
            return Ok(());
        }
        slot.parent()
            .map_or(Ok(()), durable::make_directories)
            .and_then(|()| symlink(self.node.slot(plugin, placement), &slot))
            .map_err(|error| io_failure("cannot link", &slot, &error))
    }
}
