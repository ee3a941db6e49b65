//! Collects the input of the dependency solver from a command's sources: the rocks that each plugin
//! requires, and those that the command brings itself.
//!
//! A source's `dependencies` are the paths of the libraries that follow it on the command line;
//! what they require counts for the plugin too.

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
    /// A source may bring Lua modules beside its plugin: as files, in libraries, or from a build.
    /// They could be copies of Kong's own modules.
    pub has_modules: bool,
    /// The first dependency that cannot be read. It matters only if kctl resolves them.
    pub parse_error: Option<Fault>,
}

/// What a plugin or library says about itself.
struct Declaration {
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
        input.has_modules |= needs_build || !plugin.dependencies.is_empty();
        let mut root = match loaded {
            Ok(loaded) => input.add_package(plugin, loaded),
            // The error is ignored here, because packing reports it.
            Err(_) => Declaration {
                label: plugin.path.display().to_string(),
                required_rocks: Vec::new(),
            },
        };

        // For a rock or a source that needs a build, the rockspec replaces that declaration.
        let prefers_own_rockspec = self.prefers_own_rockspec(plugin, needs_build);
        if prefers_own_rockspec && let Some(own) = self.add_command_rock(&plugin.path, input) {
            root = own;
        }
        let library_paths = &plugin.dependencies;
        for library_path in library_paths {
            let Some(library) = self.add_command_rock(library_path, input) else {
                continue;
            };
            let is_plugin_named_twice = prefers_own_rockspec && *library_path == plugin.path;
            if is_plugin_named_twice {
                // Appending would list the plugin's own requirements twice.
                root.required_rocks = library.required_rocks;
            } else {
                root.required_rocks.extend(library.required_rocks);
            }
        }

        let mut requirements = input.parse_or_record_error(&root.label, &root.required_rocks);
        requirements.extend(self.list_named_libraries(plugin));
        input.roots.push(RootPlugin {
            label: root.label,
            requirements,
        });
    }

    /// Whether to take the dependencies straight from the source's rockspec. By default they come
    /// from the loaded plugin, because a directory may have the rockspecs of other plugins too.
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
    fn add_command_rock(&self, path: &Path, input: &mut SolverInput) -> Option<Declaration> {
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
        Some(Declaration {
            label,
            required_rocks: info.dependencies,
        })
    }

    /// The plugin's libraries that the command line gives by a rock's name instead of a path. The
    /// `owner` of such a library is the path that it follows there.
    fn list_named_libraries(&self, plugin: &PluginSource) -> Vec<Requirement> {
        let belongs_to_plugin = |path: &Path| {
            path == plugin.path || plugin.dependencies.iter().any(|other| other == path)
        };
        self.libraries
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
    fn add_package(&mut self, source: &PluginSource, loaded: LoadedPackage) -> Declaration {
        let package = loaded.package;
        let label = format!("{} {}", package.plugin, package.version);
        self.has_modules |= !package.extras.is_empty() || !package.left_out.is_empty();
        let provider = Provider {
            label: label.clone(),
            version: None,
        };
        self.command_rocks
            .push((rock::name(&package.plugin), provider));

        // `--as` installs the plugin as an instance, under another name.
        let instance = source.options.choice.instance.clone();
        let name = instance.unwrap_or(package.plugin.to_string());
        self.version_by_plugin.insert(name, package.version);
        Declaration {
            label,
            required_rocks: loaded.dependencies,
        }
    }
}
