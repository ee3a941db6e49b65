//! Resolves the dependencies of a command's plugins for the Kongs that will run them, and adds them
//! to the sources.
//!
//! 1. Collect what each plugin requires. A plugin is a *root* for the solver.
//! 2. Collect what is *provided* and need not be packed: the rocks of Kong, of installed plugins
//!    and of the command, and those of `--provided`.
//! 3. Run the solver of `kctl-rocks`. It does no I/O, so it is called again after each download.
//! 4. Add the chosen rocks to the plugins that need them.
//!
//! A *rock* is a LuaRocks package. A *library* is a rock without a plugin; its modules are packed
//! into the release of each plugin that needs it. Commands call
//! [`FetchedSources::add_dependencies`] between fetching and packing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kctl_package::{KnownKong, OtherRelease, Package, RockContents, rock};
use kctl_rocks::{
    Knowledge, KongRocks, LockedRock, Need, NoSolution, Provided, Provider, Requirement,
    RockVersion, Root, Solution, Step, solve, split_name,
};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::PluginView;

use crate::releases::ClusterReleases;
use crate::rocks::{self, Rock, WantedBy};
use crate::{FetchedSources, Source};

/// Where the plugins will run.
pub trait Destination {
    /// The Kongs that will load the plugins; empty if they are unknown.
    fn kongs(&self) -> impl Future<Output = Result<Vec<KnownKong>, Fault>>;

    /// The installed plugins.
    fn plugins(&self) -> impl Future<Output = Result<Vec<PluginView>, Fault>>;

    /// The release that the catalogue has with this version.
    fn release(
        &self,
        plugin: &str,
        version: &str,
    ) -> impl Future<Output = Result<Option<Package>, Fault>>;

    /// Whether these dependencies may come from the public server. If not, the nodes must have
    /// them.
    fn may_fetch(&self, missing: &[String]) -> Result<bool, Fault>;
}

/// What the solver did not pack, and why.
#[derive(Debug, Default)]
pub struct Resolution {
    /// What each plugin requires.
    pub roots: Vec<Root>,
    pub kongs: Vec<KongRocks>,
    pub provided: Provided,
    /// The dependencies that the nodes have.
    pub on_nodes: Vec<String>,
    /// Libraries, each with the files that a release cannot hold.
    pub left_out: Vec<(String, Vec<String>)>,
}

/// What the sources of a command need, and what they bring themselves.
#[derive(Default)]
struct SolverInput {
    /// One for each plugin.
    roots: Vec<Root>,
    /// The rocks that the command itself brings, by name.
    command_rocks: Vec<(String, Provider)>,
    /// The version that the command packs of each plugin, by the name that it will have in Kong.
    version_by_plugin: BTreeMap<String, String>,
    /// A source has Lua files beside its plugin, which may be copies of modules of Kong.
    has_modules: bool,
    /// The first dependency that cannot be read. It matters only if kctl resolves them.
    parse_error: Option<Fault>,
}

/// Whether the solver has to run.
enum SolverDecision {
    Run,
    NothingToResolve,
    /// The user does not allow downloading these missing rocks, so the nodes must have them.
    ExpectOnNodes(Vec<String>),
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
    fn add_package(&mut self, source: &Source, package: Package, label: &str) {
        self.has_modules |= !package.extras.is_empty() || !package.left_out.is_empty();
        let provider = Provider {
            label: label.to_owned(),
            version: None,
        };
        self.command_rocks
            .push((rock::name(&package.plugin), provider));

        let instance = source.options.choice.instance.clone();
        let name = instance.unwrap_or(package.plugin.to_string());
        self.version_by_plugin.insert(name, package.version);
    }
}

impl FetchedSources {
    /// Adds to each of `plugins` the rocks that it needs.
    pub async fn add_dependencies(
        &mut self,
        plugins: &mut [Source],
        destination: &impl Destination,
    ) -> Result<Resolution, Fault> {
        let mut input = SolverInput::default();
        for plugin in plugins.iter() {
            self.add_root(plugin, &mut input);
        }

        // Ask the cluster only if necessary, so that errors of a simple plugin show at once.
        let has_libraries =
            input.has_modules || input.roots.iter().any(|root| !root.requirements.is_empty());
        let target_kongs = if has_libraries {
            destination.kongs().await?
        } else {
            Vec::new()
        };
        for plugin in plugins.iter_mut() {
            plugin.options.load.kongs.clone_from(&target_kongs);
        }
        let kongs = rocks_of(&target_kongs);

        let resolution = match self.decide_on_solver(&input, &kongs, destination)? {
            SolverDecision::Run => self.resolve(plugins, input, kongs, destination).await?,
            SolverDecision::NothingToResolve => Resolution::default(),
            SolverDecision::ExpectOnNodes(missing) => {
                // The missing rocks count as if `--provided` named them.
                let names = missing
                    .iter()
                    .map(|name| without_namespace(name).to_owned());
                self.new_lock.provided.extend(names);
                Resolution::default()
            }
        };
        self.ensure_all_locked_rocks_are_used()?;
        Ok(resolution)
    }

    /// Runs the solver, and adds the rocks that it chose to `plugins`.
    async fn resolve(
        &mut self,
        plugins: &mut [Source],
        mut input: SolverInput,
        kongs: Vec<KongRocks>,
        destination: &impl Destination,
    ) -> Result<Resolution, Fault> {
        if let Some(fault) = input.parse_error.take() {
            return Err(fault);
        }

        let is_replaced = |plugin: &PluginView| input.version_by_plugin.contains_key(&plugin.name);
        let (replaced, installed): (Vec<_>, Vec<_>) = destination
            .plugins()
            .await?
            .into_iter()
            .partition(is_replaced);
        // Unless a lock file names the servers, take each library of a replaced plugin from the
        // server that it came from before.
        if self.catalog.lock.is_none() {
            self.origins
                .bind_libraries(&replaced, &mut self.catalog.servers)?;
        }
        let provided = self.collect_provided(&kongs, &installed, &input);

        // If the cluster has a release of the same version, the solver must choose its modules. So
        // a repeated install gives the same release, even if a dependency has a newer version now.
        let mut same_version_releases = Vec::new();
        for (name, version) in &input.version_by_plugin {
            if let Some(release) = destination.release(name, version).await? {
                same_version_releases.push(OtherRelease::from(&release));
            }
        }
        let mut releases = ClusterReleases::new(same_version_releases, &installed);
        let result = self.solve(&input.roots, &provided, &mut releases).await;
        let (solution, rocks) =
            result.map_err(|fault| releases.add_conflict_hint(fault, &replaced))?;

        self.attach_libraries(plugins, &solution, &rocks);
        let left_out = rocks
            .iter()
            .map(|(rock, contents)| (rock.label(), contents.left_out.clone()));
        let left_out = left_out.filter(|(_, files)| !files.is_empty()).collect();
        self.rocks.extend(rocks.into_iter().map(|(rock, _)| rock));

        let on_nodes = list_rocks_on_nodes(&solution, &input);
        Ok(Resolution {
            roots: input.roots,
            kongs,
            provided,
            on_nodes,
            left_out,
        })
    }

    /// Gives each plugin those of the chosen `rocks` that it needs.
    fn attach_libraries(
        &self,
        plugins: &mut [Source],
        solution: &Solution,
        rocks: &[(Rock, RockContents)],
    ) {
        for (plugin, needed) in plugins.iter_mut().zip(&solution.needed) {
            for (rock, contents) in rocks {
                if !needed.contains_key(&rock.entry.name) {
                    continue;
                }
                plugin.libraries.push(rocks::origin(&rock.entry));
                if !contents.modules.is_empty() {
                    plugin.dependencies.push(rock.path.clone());
                }
            }
            // Record the libraries in the order of their servers, which a later upgrade reuses.
            plugin.libraries.sort_by_key(|library| {
                self.servers().all().position(|s| s.label == library.server)
            });
        }
    }

    /// Adds one plugin as a root: the dependencies of its rockspec and of the libraries beside it.
    fn add_root(&self, plugin: &Source, input: &mut SolverInput) {
        // Errors of the source are ignored here, because packing reports them.
        let loaded = plugin
            .load_options()
            .and_then(|options| plugin.load(&options));
        let needs_build = loaded
            .as_ref()
            .is_err_and(|error| error.code == Code::ROCKSPEC_BUILD_TYPE);

        let mut label = plugin.path.display().to_string();
        let mut dependencies = Vec::new();
        input.has_modules |= needs_build || !plugin.dependencies.is_empty();
        if let Ok(loaded) = loaded {
            label = format!("{} {}", loaded.package.plugin, loaded.package.version);
            dependencies = loaded.dependencies;
            input.add_package(plugin, loaded.package, &label);
        }

        // The plugin's own rockspec replaces what loading has found, if the plugin is a rock or
        // cannot be loaded without a build. A directory may have the rockspecs of other plugins
        // too, so there only loading knows the right one.
        let is_rock = plugin
            .path
            .extension()
            .is_some_and(|extension| extension == "rock");
        let reads_own_rockspec = (is_rock || needs_build) && !self.options.load.ignore_rockspec;
        if reads_own_rockspec && let Ok(info) = rocks::describe(&plugin.path, self.catalog.lua()) {
            label = format!("{} {}", info.name, info.version);
            dependencies = info.dependencies;
            self.add_command_rock(&plugin.path, info.name, &info.version, input);
        }

        for library_path in &plugin.dependencies {
            if let Ok(info) = rocks::describe(library_path, self.catalog.lua()) {
                // If the command names the plugin again as a library, the list starts over.
                if reads_own_rockspec && *library_path == plugin.path {
                    dependencies.clear();
                }
                dependencies.extend(info.dependencies);
                self.add_command_rock(library_path, info.name, &info.version, input);
            }
        }

        let mut requirements = input.parse_or_record_error(&label, &dependencies);
        requirements.extend(self.list_named_libraries(plugin));
        input.roots.push(Root {
            label,
            requirements,
        });
    }

    /// Records that the command brings the rock at `path`, so that the solver need not find it.
    fn add_command_rock(&self, path: &Path, name: String, version: &str, input: &mut SolverInput) {
        let provider = Provider {
            label: "the command".into(),
            version: RockVersion::parse(version),
        };
        // A downloaded rock may have a namespace, as in `USER/NAME`.
        let full_name = match self.rocks.iter().find(|rock| rock.path == path) {
            Some(downloaded) => downloaded.entry.full_name(),
            None => name,
        };
        input.command_rocks.push((full_name, provider));
    }

    /// The rocks that the command line names after this plugin, or after one of its files.
    fn list_named_libraries(&self, plugin: &Source) -> Vec<Requirement> {
        let belongs_to_plugin = |path: &Path| {
            path == plugin.path || plugin.dependencies.iter().any(|other| other == path)
        };
        self.libraries
            .iter()
            .filter(|library| library.owner.as_deref().is_some_and(belongs_to_plugin))
            .map(|library| library.requirement.clone())
            .collect()
    }

    /// Decides whether the solver runs. This may ask the user.
    ///
    /// kctl resolves the dependencies of a local plugin only with a server that the user named, or
    /// with their consent: the nodes may have them already, and anyone may have published a rock of
    /// that name on the public server.
    fn decide_on_solver(
        &self,
        input: &SolverInput,
        kongs: &[KongRocks],
        destination: &impl Destination,
    ) -> Result<SolverDecision, Fault> {
        let requirements: Vec<&Requirement> = input
            .roots
            .iter()
            .flat_map(|root| &root.requirements)
            .collect();

        let command_names_rocks = !self.new_lock.requested.is_empty();
        if self.catalog.servers.is_chosen_by_user() || command_names_rocks {
            // An unreadable dependency also leads to `resolve`, which reports it.
            if requirements.is_empty() && input.parse_error.is_none() {
                return Ok(SolverDecision::NothingToResolve);
            }
            return Ok(SolverDecision::Run);
        }

        // The installed plugins are not known yet; only `resolve` asks for them.
        let provided = self.collect_provided(kongs, &[], input);
        let missing: BTreeSet<String> = requirements
            .into_iter()
            .filter(|requirement| !provided.has(requirement))
            .map(Requirement::full_name)
            .collect();
        if missing.is_empty() {
            return Ok(SolverDecision::NothingToResolve);
        }

        let missing = Vec::from_iter(missing);
        if destination.may_fetch(&missing)? {
            Ok(SolverDecision::Run)
        } else {
            Ok(SolverDecision::ExpectOnNodes(missing))
        }
    }

    /// Collects the rocks that need not be packed, each with what provides it.
    fn collect_provided(
        &self,
        kongs: &[KongRocks],
        installed: &[PluginView],
        input: &SolverInput,
    ) -> Provided {
        let mut provided = Provided::from_kongs(kongs);
        for plugin in installed {
            let Some(origin) = &plugin.origin else {
                continue;
            };
            let label = format!("the installed plugin {}", plugin.name);
            provided.set(
                &origin.rock,
                Provider {
                    label,
                    version: RockVersion::parse(&origin.version),
                },
            );
        }
        for (name, provider) in &input.command_rocks {
            provided.set(name, provider.clone());
        }
        for name in &self.new_lock.provided {
            provided.set(
                name,
                Provider {
                    label: "--provided".into(),
                    version: None,
                },
            );
        }
        provided
    }

    /// Calls the solver until it is done, and downloads each rockspec that it asks for. Returns the
    /// solution, and each of its rocks with its modules.
    async fn solve(
        &mut self,
        roots: &[Root],
        provided: &Provided,
        releases: &mut ClusterReleases,
    ) -> Result<(Solution, Vec<(Rock, RockContents)>), Fault> {
        let locked = self.catalog.lock.iter().flat_map(|file| &file.lock.rocks);
        let locked = locked.map(|rock| rock.name.clone()).collect();
        let mut knowledge = Knowledge {
            provided: provided.clone(),
            locked,
            ..Knowledge::default()
        };
        for root in roots {
            self.learn_versions(&root.requirements, &mut knowledge)
                .await?;
        }

        'solve: loop {
            let step = solve(roots, &knowledge)
                .map_err(|error| self.explain_solver_error(error, &knowledge))?;
            let solution = match step {
                Step::Done(solution) => solution,
                Step::Fetch(Need { name, version }) => {
                    let requirements = self.catalog.fetch(&name, &version).await?.requirements()?;
                    self.learn_versions(&requirements, &mut knowledge).await?;
                    knowledge.rocks.insert((name, version), Ok(requirements));
                    continue;
                }
            };

            // Only the modules show whether a version fits the installed plugins.
            let mut rocks = Vec::new();
            for (name, version) in &solution.versions {
                let chain = find_dependency_chain(&solution, name);
                let rock = self
                    .catalog
                    .fetch_with_sources(name, version, WantedBy::Dependencies(chain))
                    .await?;
                let contents = rock.contents(self.catalog.lua())?;
                ensure_is_library(&rock, &contents, chain)?;
                if let Some(why) = releases.find_conflict(&contents) {
                    // Rule this version out, and solve again.
                    knowledge
                        .rocks
                        .insert((name.clone(), version.clone()), Err(why));
                    continue 'solve;
                }
                rocks.push((rock, contents));
            }
            return Ok((solution, rocks));
        }
    }

    /// Tells the solver which versions the servers have of the required rocks.
    async fn learn_versions(
        &mut self,
        requirements: &[Requirement],
        knowledge: &mut Knowledge,
    ) -> Result<(), Fault> {
        for requirement in requirements {
            if !knowledge.provided.has(requirement) {
                knowledge.versions.insert(
                    requirement.full_name(),
                    self.catalog.versions(requirement).await?,
                );
            }
        }
        Ok(())
    }

    /// Adds a possible cause to the solver's error: the lock, a failed server, or the server that
    /// an installed rock is tied to.
    fn explain_solver_error(&self, error: NoSolution, knowledge: &Knowledge) -> Fault {
        let NoSolution {
            fault,
            needed_rocks,
        } = error;
        let is_rock_missing = fault.code == Code::ROCK_NOT_FOUND;
        if let Some(lock) = &self.catalog.lock {
            if is_rock_missing {
                return lock.mismatch_error(&fault.message);
            }
            return Fault {
                message: format!("with {}, {}", lock.label, fault.message),
                ..fault
            };
        }
        if !is_rock_missing {
            return fault;
        }

        // A server that has failed may have the missing rock.
        let servers = &self.catalog.servers;
        if let Some(server_error) = servers.first_failure() {
            return Fault {
                message: format!("{}\n  and {}", fault.message, server_error.message),
                ..server_error.clone()
            };
        }

        // For an installed rock, kctl has asked only the server that the rock came from.
        let missing_rock = knowledge
            .versions
            .keys()
            .find(|name| needed_rocks.contains(*name));
        match missing_rock {
            Some(name) => servers.mention_origin(&Requirement::any(name), fault),
            None => fault,
        }
    }

    /// Fails if the lock has a rock that the command did not pack: the release would differ from
    /// the locked one. A bundle may have spare rocks, because it is meant for any Kong.
    fn ensure_all_locked_rocks_are_used(&self) -> Result<(), Fault> {
        let Some(file) = self.catalog.lock.as_ref().filter(|file| !file.is_bundled) else {
            return Ok(());
        };
        let unused = file
            .lock
            .rocks
            .iter()
            .find(|locked| self.rocks.iter().all(|rock| rock.entry.name != locked.name));
        let Some(LockedRock { name, .. }) = unused else {
            return Ok(());
        };
        Err(file.mismatch_error(&format!(
            "it has {name}, which this command does not need or finds on the nodes"
        )))
    }
}

/// Returns `NAME` for both `USER/NAME` and `NAME`.
fn without_namespace(full_name: &str) -> &str {
    let (_namespace, name) = split_name(full_name);
    name
}

/// The path of dependencies that leads from a plugin to the rock `name`, as text for messages.
fn find_dependency_chain<'a>(solution: &'a Solution, name: &'a str) -> &'a str {
    for chain_by_rock in &solution.needed {
        if let Some(chain) = chain_by_rock.get(without_namespace(name)) {
            return chain;
        }
    }
    name
}

/// The needed rocks that neither the solver nor the command supplies.
fn list_rocks_on_nodes(solution: &Solution, input: &SolverInput) -> Vec<String> {
    let needed: BTreeSet<&String> = solution.needed.iter().flat_map(BTreeMap::keys).collect();
    let packed: BTreeSet<&str> = solution
        .versions
        .keys()
        .chain(input.command_rocks.iter().map(|(name, _)| name))
        .map(|name| without_namespace(name))
        .collect();
    needed
        .into_iter()
        .filter(|name| !packed.contains(name.as_str()))
        .cloned()
        .collect()
}

/// The rocks of these Kongs; without any, those of the newest version.
fn rocks_of(kongs: &[KnownKong]) -> Vec<KongRocks> {
    let newest = [KnownKong::of_line(KnownKong::NEWEST)];
    let kongs = if kongs.is_empty() { &newest } else { kongs };
    kongs
        .iter()
        .map(|kong| KongRocks {
            version: kong.version.clone(),
            reported: kong.shipped.rocks.clone(),
        })
        .collect()
}

fn ensure_is_library(rock: &Rock, contents: &RockContents, chain: &str) -> Result<(), Fault> {
    let plugins = contents.plugins();
    let Some(plugin) = plugins.first() else {
        return Ok(());
    };
    let name = rock.entry.full_name();
    Err(Fault::new(
        Code::NOT_A_DEPENDENCY,
        format!("{chain} is the plugin {plugin}, not a library"),
    )
    .hint(format!(
        "name {name} in the command too, after the plugin that needs it; \
         or add --provided {name} if it is installed"
    )))
}
