//! *Stages* the releases of `kctl plugin try`: writes them to a temporary directory from which Kong
//! can load them. It also translates the paths in Kong's messages back to the author's files.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kctl_kong::scratch::rehearsal::{GoPlugin, Setup};
use kctl_lint::Schema;
use kctl_package::{LoadedPackage, Package};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;
use kctl_shared::spec::{Architecture, DUMP_FILE};
use serde_json::Value;

use super::plan;
use crate::commands::plugin::export::Release;
use crate::commands::plugin::export::image::BaseImage;
use crate::commands::plugin::export::tree::Tree;
use crate::commands::plugin::machine_kong::render_conf;
use crate::fail::Outcome;

/// The tried plugin and its dependencies, in a temporary Lua tree.
pub struct Staged<'a> {
    /// The tried plugin.
    pub loaded: &'a LoadedPackage,
    /// `None` if the linter cannot load it. Kong may still be able to.
    pub schema: Option<Schema>,
    packages: Vec<&'a Package>,
    tree: Tree<'a>,
    dir: PathBuf,
}

impl<'a> Staged<'a> {
    /// The first of `releases` is the tried plugin.
    pub fn write(releases: &'a [Release], dir: PathBuf) -> Outcome<Self> {
        let loaded = &releases[0].loaded;
        let socket_dir = None;
        let tree = Tree::of(releases, socket_dir)?;
        tree.write_files(&dir)?;
        Ok(Self {
            loaded,
            schema: kctl_lint::inspect(loaded)?.schema.ok(),
            packages: Vec::from_iter(releases.iter().map(|release| &release.loaded.package)),
            tree,
            dir,
        })
    }

    pub fn plugin(&self) -> &PluginName {
        &self.loaded.package.plugin
    }

    /// What Kong loads to run the plugin with `config`. `variables` are for plugins in Go.
    pub fn setup(&self, config: &Value, variables: &BTreeMap<String, String>) -> Outcome<Setup> {
        let mut settings = self.tree.settings(&self.dir, &BaseImage::default())?;
        // The code that runs this setup starts the servers of `go_plugins` itself.
        settings.retain(|key, _| !key.starts_with("pluginserver_"));
        let needs_bundled = self.packages.iter().copied().any(may_use_bundled_plugins);
        if !needs_bundled {
            let names = Vec::from_iter(self.packages.iter().map(|package| package.plugin.as_str()));
            settings.insert("plugins".into(), names.join(","));
        }

        let go_plugins = self
            .packages
            .iter()
            .filter(|package| !package.runtime().is_lua())
            .map(|package| self.locate_go_plugin(&package.plugin, variables))
            .collect::<Result<_, _>>()?;
        Ok(Setup {
            conf: render_conf(&settings).into_bytes(),
            document: plan::build_document(self.plugin(), config, self.schema.as_ref()),
            // The setting `plugins` above already decides whether bundled plugins load.
            plugins_in_use: None,
            go_plugins,
            tested: BTreeMap::new(),
        })
    }

    fn locate_go_plugin(
        &self,
        plugin: &PluginName,
        variables: &BTreeMap<String, String>,
    ) -> Result<GoPlugin, Fault> {
        let architecture = Architecture::native_name();
        let dir = self.dir.join("kong/plugins").join(plugin.as_str());
        let executable = dir.join(Architecture::executable_for(architecture, plugin));
        if !executable.is_file() {
            let message = format!("{plugin} has no executable for this machine");
            return Err(Fault::new(Code::ARCHITECTURE_MISSING, message)
                .hint(format!("build it with GOOS=linux GOARCH={architecture}")));
        }
        Ok(GoPlugin {
            plugin: plugin.clone(),
            executable,
            dump: dir.join(DUMP_FILE),
            variables: variables.clone(),
        })
    }

    /// Where a file of the Lua tree is in the author's source.
    pub fn source_path<'p>(&'p self, installed: &'p str) -> &'p str {
        let mut origins = self.loaded.origins.iter();
        let origin = origins.find(|(path, _)| path == installed);
        origin.map_or(installed, |(_, source)| source)
    }

    /// Replaces the temporary paths in a message of Lua with those of the source.
    pub fn with_source_paths(&self, message: &str) -> String {
        /// Lua shortens a path to `...` and so many of its last bytes.
        const KEPT_BYTES: usize = 56;

        let root = format!("{}/", self.dir.display());
        let mut message = message.to_owned();
        for (installed, _) in self.loaded.package.installed_files() {
            let source = self.source_path(&installed);
            let full = format!("{root}{installed}");
            if let Some(end) = full.get(full.len().saturating_sub(KEPT_BYTES)..) {
                message = message.replace(&format!("...{end}"), source);
            }
            message = message.replace(&full, source);
        }
        message.replace(&root, "")
    }
}

/// Whether the code may use the tables, modules or shared memory of a bundled plugin. Kong starts
/// much faster without those plugins.
fn may_use_bundled_plugins(package: &Package) -> bool {
    const SIGNS: [&str; 3] = ["kong.db", "kong.plugins.", "prometheus"];

    let own_modules = format!("kong.plugins.{}.", package.plugin);
    let has_sign = |code: &[u8]| {
        // Nearly every plugin requires its own modules and the types of schemas. These are no
        // signs.
        let code = String::from_utf8_lossy(code)
            .replace(&own_modules, "")
            .replace("kong.db.schema", "");
        SIGNS.iter().any(|sign| code.contains(sign))
    };
    package.file("daos.lua").is_some()
        || package
            .installed_files()
            .any(|(path, code)| path.ends_with(".lua") && has_sign(code))
}
