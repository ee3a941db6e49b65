//! Resolves the dependencies of a command's plugins for the Kongs that will run them, and adds them
//! to the sources.
//!
//! 1. Collect what each plugin requires.
//! 2. Collect the rocks that need not be packed: those of Kong, of installed plugins, of the
//!    command, and of `--provided`.
//! 3. Run the solver of `kctl-rocks`. It does no I/O, so it is called again after each download.
//!    The command's plugins are its `roots`.
//! 4. Add the chosen rocks to the plugins that need them, as libraries.

mod input;
mod solver;

use std::collections::{BTreeMap, BTreeSet};

use self::input::SolverInput;
use kctl_package::{KnownKong, OtherRelease, Package, RockContents, without_revision};
use kctl_protocol::fault::Fault;
use kctl_protocol::proto::v1::PluginView;
use kctl_rocks::{
    LockedRock, Provided, Provider, Requirement, RockVersion, RocksOfKong, RootPlugin, Solution,
    split_name,
};

use crate::releases::ClusterReleases;
use crate::rocks::{self, Rock};
use crate::{FetchedSources, PluginSource};

/// Where the plugins will run.
pub trait DependencyTarget {
    /// The Kongs that will load the plugins; empty if they are unknown.
    fn kongs(&self) -> impl Future<Output = Result<Vec<KnownKong>, Fault>>;

    /// The installed plugins.
    fn plugins(&self) -> impl Future<Output = Result<Vec<PluginView>, Fault>>;

    /// The release of this version that the cluster stores, whether or not it is installed.
    fn release(
        &self,
        plugin: &str,
        version: &str,
    ) -> impl Future<Output = Result<Option<Package>, Fault>>;

    /// Whether these dependencies may come from the public server. If not, the nodes must have
    /// them.
    fn may_fetch(&self, missing: &[String]) -> Result<bool, Fault>;
}

/// What the caller may report about the dependencies, mainly those that were not packed.
#[derive(Debug, Default)]
pub struct Resolution {
    /// What each plugin requires.
    pub roots: Vec<RootPlugin>,
    pub kongs: Vec<RocksOfKong>,
    /// The rocks that need not be packed, each with what provides it.
    pub provided: Provided,
    /// The dependencies that the nodes have.
    pub on_nodes: Vec<String>,
    /// Libraries, each with the files that a release cannot hold.
    pub left_out: Vec<(String, Vec<String>)>,
}

impl FetchedSources {
    /// Adds to each of `plugins` the rocks that it needs.
    pub async fn add_dependencies(
        &mut self,
        plugins: &mut [PluginSource],
        target: &impl DependencyTarget,
    ) -> Result<Resolution, Fault> {
        let mut input = SolverInput::default();
        for plugin in plugins.iter() {
            self.add_root(plugin, &mut input);
        }

        // The Kongs matter only for dependencies, and for modules that could replace Kong's own.
        // Otherwise do not wait for the cluster, so that errors of a simple plugin show at once.
        let has_requirements = input.roots.iter().any(|root| !root.requirements.is_empty());
        let target_kongs = if input.has_modules || has_requirements {
            target.kongs().await?
        } else {
            Vec::new()
        };
        for plugin in plugins.iter_mut() {
            plugin.options.load.kongs.clone_from(&target_kongs);
        }
        let kongs = rocks_of(&target_kongs);

        // The nodes may have the dependencies already, and anyone may have published a rock of the
        // same name on the public server. So ask first, unless the user has named a server or a
        // rock, and thus expects downloads.
        let names_rocks = !self.new_lock.requested.is_empty();
        let should_resolve = if self.catalog.servers.is_chosen_by_user() || names_rocks {
            // `resolve` reports an unreadable dependency.
            has_requirements || input.parse_error.is_some()
        } else {
            self.ask_to_fetch_missing(&input, &kongs, target)?
        };
        let resolution = if should_resolve {
            self.resolve(plugins, input, kongs, target).await?
        } else {
            Resolution::default()
        };
        self.ensure_all_locked_rocks_are_used()?;
        Ok(resolution)
    }

    /// Runs the solver, and adds the rocks that it chose to `plugins`.
    async fn resolve(
        &mut self,
        plugins: &mut [PluginSource],
        mut input: SolverInput,
        kongs: Vec<RocksOfKong>,
        target: &impl DependencyTarget,
    ) -> Result<Resolution, Fault> {
        if let Some(fault) = input.parse_error.take() {
            return Err(fault);
        }

        let is_replaced = |plugin: &PluginView| input.version_by_plugin.contains_key(&plugin.name);
        let (replaced, staying): (Vec<_>, Vec<_>) =
            target.plugins().await?.into_iter().partition(is_replaced);
        // Unless a lock file names the servers, take each library of a replaced plugin from the
        // server that it came from before.
        if self.catalog.lock.is_none() {
            self.origins
                .pin_libraries(&replaced, &mut self.catalog.servers)?;
        }
        let provided = self.collect_provided(&kongs, &staying, &input);

        let same_version = fetch_same_version_releases(&input, target).await?;
        let (solution, rocks) = self
            .solve_for_cluster(&input, &provided, same_version, &replaced, &staying)
            .await?;

        self.attach_libraries(plugins, &solution, &rocks);
        let left_out = list_left_out_files(&rocks);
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

    /// Runs the solver so that it chooses the same modules as the releases in the cluster: those of
    /// the `staying` plugins, and those that are probably the command's own, packed earlier.
    async fn solve_for_cluster(
        &mut self,
        input: &SolverInput,
        provided: &Provided,
        same_version: Vec<OtherRelease>,
        replaced: &[PluginView],
        staying: &[PluginView],
    ) -> Result<(Solution, Vec<(Rock, RockContents)>), Fault> {
        let same_but_for_revision = list_same_but_for_revision(input, replaced);
        let to_reproduce = [same_version.as_slice(), &same_but_for_revision].concat();
        let mut releases = ClusterReleases::new(to_reproduce, staying);
        let mut result = self.solve(&input.roots, provided, &mut releases).await;
        if result.is_err() && !same_but_for_revision.is_empty() {
            // The new revision may really differ, and need other libraries.
            releases = ClusterReleases::new(same_version, staying);
            result = self.solve(&input.roots, provided, &mut releases).await;
        }
        result.map_err(|fault| releases.add_conflict_hint(fault, replaced))
    }

    /// Gives each plugin those of the chosen `rocks` that it needs.
    fn attach_libraries(
        &self,
        plugins: &mut [PluginSource],
        solution: &Solution,
        rocks: &[(Rock, RockContents)],
    ) {
        // `solution.needed` has the rocks of each root, in the order of `plugins`.
        for (plugin, needed) in plugins.iter_mut().zip(&solution.needed) {
            for (rock, contents) in rocks {
                if !needed.contains_key(&rock.entry.name) {
                    continue;
                }
                // The release records every library, even if it has no modules to pack.
                plugin.library_origins.push(rocks::origin(&rock.entry));
                if !contents.modules.is_empty() {
                    plugin.library_paths.push(rock.path.clone());
                }
            }
            // Record the libraries in the order of their servers, which a later upgrade reuses.
            plugin.library_origins.sort_by_key(|library| {
                self.servers().all().position(|s| s.label == library.server)
            });
        }
    }

    /// Whether rocks are missing, and the user lets them come from the public server. If the user
    /// declines, they count as if `--provided` named them.
    fn ask_to_fetch_missing(
        &mut self,
        input: &SolverInput,
        kongs: &[RocksOfKong],
        target: &impl DependencyTarget,
    ) -> Result<bool, Fault> {
        // The installed plugins are not known yet; only `resolve` asks for them.
        let provided = self.collect_provided(kongs, &[], input);
        let requirements = input.roots.iter().flat_map(|root| &root.requirements);
        let missing: BTreeSet<String> = requirements
            .filter(|requirement| !provided.has(requirement))
            .map(Requirement::full_name)
            .collect();
        let missing = Vec::from_iter(missing);
        if !missing.is_empty() && target.may_fetch(&missing)? {
            return Ok(true);
        }
        let names = missing
            .iter()
            .map(|name| without_namespace(name).to_owned());
        // This list has the rocks of `--provided`.
        self.new_lock.provided.extend(names);
        Ok(false)
    }

    /// Collects the rocks that need not be packed, each with what provides it.
    fn collect_provided(
        &self,
        kongs: &[RocksOfKong],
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

    /// Fails if the lock has a rock that the command did not pack: the release would differ from
    /// the locked one. A bundle, an archive of rocks for offline use, is meant for any Kong, so its
    /// lock may have spare rocks.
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

/// The cluster's releases that have the same plugin and version as one of the command. The solver
/// must choose their modules again. So a repeated install gives the same release, even if a
/// dependency has a newer version now.
async fn fetch_same_version_releases(
    input: &SolverInput,
    target: &impl DependencyTarget,
) -> Result<Vec<OtherRelease>, Fault> {
    let mut releases = Vec::new();
    for (name, version) in &input.version_by_plugin {
        if let Some(release) = target.release(name, version).await? {
            releases.push(OtherRelease::from(&release));
        }
    }
    Ok(releases)
}

/// The installed releases with a version such as `1.0`, where the command has `1.0-2`. They may
/// have been packed from the same sources; see [`without_revision`].
fn list_same_but_for_revision(input: &SolverInput, installed: &[PluginView]) -> Vec<OtherRelease> {
    let mut releases = Vec::new();
    for plugin in installed {
        if let Some(version) = input.version_by_plugin.get(&plugin.name)
            && *version != plugin.version
            && without_revision(version) == plugin.version
        {
            releases.push(OtherRelease::from(plugin));
        }
    }
    releases
}

/// The rocks with files that a release cannot hold, each with those files.
fn list_left_out_files(rocks: &[(Rock, RockContents)]) -> Vec<(String, Vec<String>)> {
    rocks
        .iter()
        .filter(|(_, contents)| !contents.left_out.is_empty())
        .map(|(rock, contents)| (rock.label(), contents.left_out.clone()))
        .collect()
}

/// Returns `NAME` for both `USER/NAME` and `NAME`.
fn without_namespace(full_name: &str) -> &str {
    let (_namespace, name) = split_name(full_name);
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
fn rocks_of(kongs: &[KnownKong]) -> Vec<RocksOfKong> {
    let newest = [KnownKong::of_line(KnownKong::NEWEST)];
    let kongs = if kongs.is_empty() { &newest } else { kongs };
    kongs
        .iter()
        .map(|kong| RocksOfKong {
            version: kong.version.clone(),
            reported: kong.shipped.rocks.clone(),
        })
        .collect()
}
