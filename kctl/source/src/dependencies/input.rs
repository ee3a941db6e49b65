//! Collects the input of the dependency solver from a command's sources: the rocks that each plugin
//! requires, and those that the command brings itself.
//!
//! Each plugin is a root of the solver. It also requires what the libraries that follow it on the
//! command line require.

use std::collections::BTreeMap;
use std::path::Path;

use kctl_package::{LoadedPackage, rock};
use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_rocks::{Provider, Requirement, RockVersion, RootPlugin};

use crate::{FetchedSources, PluginSource, rocks};

/// What the sources of a command need, and what they bring themselves.
#[derive(Default)]
pub(super) struct SolverInput {
    /// One for each plugin.
    pub roots: Vec<RootPlugin>,
    /// The rocks that the command itself brings, by name.
    pub command_rocks: Vec<(String, Provider)>,
    /// The version that the command packs of each plugin, by the name that it will have in Kong.
    pub version_by_plugin: BTreeMap<String, String>,
    /// Whether any source may bring Lua modules beside its plugin: as files, in libraries, or from
    /// a build. The caller then asks which Kongs there are, to detect copies of their modules.
    pub has_modules: bool,
    /// The first dependency that cannot be read. It matters only if kctl resolves them.
    pub parse_error: Option<Fault>,
}

/// A plugin or library, and the rocks that it depends on.
struct Dependent {
    /// Its name in messages.
    label: String,
    /// As a rockspec writes them, such as `lua-resty-http ~> 0.11`.
    required_rocks: Vec<String>,
}

impl FetchedSources {
    /// Adds one plugin as a root: the dependencies of its rockspec and of the libraries beside it.
    pub(super) fn add_root(&self, plugin: &PluginSource, input: &mut SolverInput) {
        let loaded = plugin
            .load_options()
            .and_then(|options| plugin.load(&options));
        // A rockspec that runs a build, such as `make`, cannot be loaded yet. It may have modules.
        let needs_build = loaded
            .as_ref()
            .is_err_and(|error| error.code == Code::ROCKSPEC_BUILD_TYPE);
        input.has_modules |= needs_build || !plugin.library_paths.is_empty();
        let mut root = match loaded {
            Ok(loaded) => input.add_package(plugin, loaded),
            // The error is ignored here, because packing reports it.
            Err(_) => Dependent {
                label: plugin.path.display().to_string(),
                required_rocks: Vec::new(),
            },
        };

        let prefers_own_rockspec = self.prefers_own_rockspec(plugin, needs_build);
        if prefers_own_rockspec && let Some(own) = self.add_command_rock(&plugin.path, input) {
            root = own;
        }
        for library_path in &plugin.library_paths {
            let Some(library) = self.add_command_rock(library_path, input) else {
                continue;
            };
            // If the command repeats the plugin's path, the repetition arrives here as a library.
            // Start the list anew, so that it has the plugin's own requirements only once.
            if prefers_own_rockspec && *library_path == plugin.path {
                root.required_rocks.clear();
            }
            root.required_rocks.extend(library.required_rocks);
        }

        let mut requirements = input.parse_or_record_error(&root.label, &root.required_rocks);
        requirements.extend(self.list_named_libraries(plugin));
        input.roots.push(RootPlugin {
            label: root.label,
            requirements,
        });
    }

    /// Whether to take the dependencies straight from the source's rockspec: a rock has only one,
    /// and a source that needs a build cannot be loaded. Otherwise they come from the loaded
    /// plugin, because a directory may have the rockspecs of other plugins too.
    fn prefers_own_rockspec(&self, plugin: &PluginSource, needs_build: bool) -> bool {
        if self.options.load.ignore_rockspec {
            return false;
        }
        let is_rock = plugin
            .path
            .extension()
            .is_some_and(|extension| extension == "rock");
        is_rock || needs_build
    }

    /// Records that the command brings the rock at `path`, so that the solver need not find it.
    /// Returns `None`, and records nothing, if it has no readable rockspec.
    fn add_command_rock(&self, path: &Path, input: &mut SolverInput) -> Option<Dependent> {
        let info = rocks::describe(path, self.catalog.lua()).ok()?;
        let label = format!("{} {}", info.name, info.version);
        let provider = Provider {
            label: "the command".into(),
            version: RockVersion::parse(&info.version),
        };
        // A downloaded rock may have a namespace, as in `USER/NAME`.
        let full_name = match self.rocks.iter().find(|rock| rock.path == path) {
            Some(downloaded) => downloaded.entry.full_name(),
            None => info.name,
        };
        input.command_rocks.push((full_name, provider));
        Some(Dependent {
            label,
            required_rocks: info.dependencies,
        })
    }

    /// The plugin's libraries that the command line gives by a rock's name instead of a path. The
    /// `owner` of such a library is the path that it follows there.
    fn list_named_libraries(&self, plugin: &PluginSource) -> Vec<Requirement> {
        let belongs_to_plugin = |path: &Path| {
            path == plugin.path || plugin.library_paths.iter().any(|other| other == path)
        };
        self.named_libraries
            .iter()
            .filter(|library| library.owner.as_deref().is_some_and(belongs_to_plugin))
            .map(|library| library.requirement.clone())
            .collect()
    }
}

impl SolverInput {
    /// Parses the dependencies of the plugin `label`. Keeps an error for later, in `parse_error`.
    fn parse_or_record_error(&mut self, label: &str, dependencies: &[String]) -> Vec<Requirement> {
        match rocks::parse_requirements(label, dependencies) {
            Ok(requirements) => requirements,
            Err(fault) => {
                self.parse_error.get_or_insert(fault);
                Vec::new()
            }
        }
    }

    /// Records the release of a plugin, which also satisfies a dependency on its own rock.
    fn add_package(&mut self, source: &PluginSource, loaded: LoadedPackage) -> Dependent {
        let package = loaded.package;
        let label = format!("{} {}", package.plugin, package.version);
        // `extras` are packed with the plugin; `left_out` are files near it that are not.
        self.has_modules |= !package.extras.is_empty() || !package.left_out.is_empty();
        let provider = Provider {
            label: label.clone(),
            version: None,
        };
        self.command_rocks
            .push((rock::name(&package.plugin), provider));

        // `--as` installs the plugin under another name.
        let new_name = source.options.choice.instance.clone();
        let name = new_name.unwrap_or(package.plugin.to_string());
        self.version_by_plugin.insert(name, package.version);
        Dependent {
            label,
            required_rocks: loaded.dependencies,
        }
    }
}
