//! Writes the releases of `kctl plugin try` to a temporary directory from which Kong can load them.
//! It also translates the paths in Kong's messages back to the author's files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kctl_client::CommandOutcome;
use kctl_export::image::BaseImage;
use kctl_export::machine_kong::render_conf;
use kctl_export::tree::ExportTree;
use kctl_kong::process::utf8_variables;
use kctl_kong::scratch::rehearsal::{GoPlugin, Setup, name_lua_modules};
use kctl_kong_config::secret::KongText;
use kctl_lint::InspectedSchema;
use kctl_package::{LoadedPackage, Package};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::name::PluginName;
use kctl_protocol::spec::{Architecture, DUMP_FILE};
use kctl_rehearsal::behaviour::BehaviourSecrets;
use kctl_rehearsal::plan::RehearsalPlan;
use kctl_rehearsal::planner::list_needed_plugins;
use serde_json::Value;

use crate::input::Plugins;

/// The tried plugins and their dependencies, in a temporary Lua tree.
pub struct Staged<'a> {
    /// At least one, in the order of the command line.
    pub plugins: Vec<StagedPlugin<'a>>,
    /// What [`Self::quote`] masks.
    pub secrets: BehaviourSecrets,
    tree: ExportTree<'a>,
    dir: PathBuf,
}

pub struct StagedPlugin<'a> {
    pub loaded: &'a LoadedPackage,
    /// `None` if the linter cannot load it. Kong may still be able to.
    pub schema: Option<InspectedSchema>,
    /// The directory or file that it was packed from.
    source: &'a Path,
}

impl StagedPlugin<'_> {
    pub fn name(&self) -> &PluginName {
        &self.loaded.package.plugin
    }

    /// The author's path of a file that a run calls `name`, such as `handler.lua`. Returns `None`
    /// for the file of a dependency.
    pub fn locate_own_file(&self, name: &str) -> Option<String> {
        let in_own_directory = format!("kong/plugins/{}/{name}", self.name());
        let origin = self
            .find_origin(&in_own_directory)
            .or_else(|| self.find_origin(name))?;
        // The paths of a rockspec begin in a directory above it.
        let on_disk = self
            .source
            .ancestors()
            .map(|root| root.join(origin))
            .find(|path| path.is_file());
        let path = on_disk.unwrap_or_else(|| PathBuf::from(origin));
        Some(path.trim_prefix(".").display().to_string())
    }

    /// The path within the author's source of the file that the Lua tree has at `installed`.
    fn find_origin(&self, installed: &str) -> Option<&str> {
        let (_, origin) = self
            .loaded
            .origins
            .iter()
            .find(|(path, _)| path == installed)?;
        Some(origin)
    }
}

impl<'a> Staged<'a> {
    pub fn write(packed: &'a Plugins, dir: PathBuf) -> CommandOutcome<Self> {
        let socket_dir = None;
        let tree = ExportTree::of(&packed.releases, socket_dir)?;
        tree.write_files(&dir)?;
        let mut plugins = Vec::new();
        for (release, source) in packed.releases.iter().zip(&packed.sources) {
            plugins.push(StagedPlugin {
                loaded: &release.loaded,
                schema: kctl_lint::inspect(&release.loaded)?.schema.ok(),
                source,
            });
        }
        Ok(Self {
            plugins,
            secrets: BehaviourSecrets::default(),
            tree,
            dir,
        })
    }

    pub fn first(&self) -> &StagedPlugin<'a> {
        &self.plugins[0]
    }

    pub fn find(&self, name: &str) -> Option<&StagedPlugin<'a>> {
        self.plugins
            .iter()
            .find(|plugin| plugin.name().as_str() == name)
    }

    pub fn packages(&self) -> impl Iterator<Item = &'a Package> {
        self.plugins.iter().map(|plugin| &plugin.loaded.package)
    }

    pub fn has_go_plugin(&self) -> bool {
        self.packages().any(|package| !package.runtime().is_lua())
    }

    /// What Kong loads to run the plugins with `document`. `variables` are for plugins in Go.
    pub fn setup(
        &self,
        document: &Value,
        variables: &BTreeMap<String, String>,
    ) -> CommandOutcome<Setup> {
        let mut settings = self.tree.settings(&self.dir, &BaseImage::default())?;
        // The code that runs this setup starts the servers of `go_plugins` itself.
        settings.retain(|key, _| !key.starts_with("pluginserver_"));
        // Kong starts much faster if it loads only the plugins in use.
        if !self.packages().any(may_use_bundled_plugins) {
            let mut names = list_needed_plugins(document);
            names.extend(self.packages().map(|package| package.plugin.as_str()));
            settings.insert("plugins".into(), Vec::from_iter(names).join(","));
        }

        let go_plugins = self
            .packages()
            .filter(|package| !package.runtime().is_lua())
            .map(|package| self.locate_go_plugin(&package.plugin, variables))
            .collect::<Result<_, _>>()?;
        // Kong records which lines of these modules run.
        let tested = self.packages().map(|package| {
            let paths = package.installed_files().map(|(path, _)| path);
            (package.plugin.clone(), name_lua_modules(paths))
        });
        Ok(Setup {
            conf: render_conf(&settings).into_bytes(),
            document: document.clone(),
            // The setting `plugins` above already decides whether bundled plugins load.
            plugins_in_use: None,
            go_plugins,
            tested: tested.collect(),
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
        self.plugins
            .iter()
            .find_map(|plugin| plugin.find_origin(installed))
            .unwrap_or(installed)
    }

    pub fn collect_secrets(&self, plan: &RehearsalPlan) -> BehaviourSecrets {
        let mut schemas = BTreeMap::new();
        for plugin in &self.plugins {
            let fields = plugin.schema.as_ref().map(|schema| &schema.fields);
            schemas.insert(plugin.name().as_str(), fields);
        }
        BehaviourSecrets::collect(
            plan,
            &schemas,
            &utf8_variables(std::env::vars_os()).collect(),
        )
    }

    /// Prepares a text from Kong or a plugin for the report: masks secrets, and translates paths.
    pub fn quote(&self, text: &KongText) -> String {
        self.with_source_paths(&self.secrets.mask(text.expose()))
    }

    /// Replaces the temporary paths in a message of Lua with those of the source.
    pub fn with_source_paths(&self, message: &str) -> String {
        /// Lua shortens a path to `...` and so many of its last bytes.
        const KEPT_BYTES: usize = 56;

        let root = format!("{}/", self.dir.display());
        let mut message = message.to_owned();
        for (installed, _) in self.packages().flat_map(Package::installed_files) {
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

/// Whether the code may use the tables, modules or shared memory of a bundled plugin.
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
    // A plugin's own tables may refer to those of a bundled plugin.
    package.file("daos.lua").is_some()
        || package
            .installed_files()
            .any(|(path, code)| path.ends_with(".lua") && has_sign(code))
}
