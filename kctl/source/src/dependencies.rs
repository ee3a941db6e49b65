//! Resolves the dependencies of a command's plugins for the Kongs that will run them, and adds them to the sources.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kctl_package::{KnownKong, OtherRelease, Package, RockContents, rock};
use kctl_rocks::{
    Knowledge, KongRocks, LockedRock, Need, Provided, Provider, Requirement, RockVersion, Root,
    Solution, Step, solve, split_name,
};
use kctl_shared::codes::Code;
use kctl_shared::fault::Fault;
use kctl_shared::proto::v1::PluginView;

use crate::releases::Releases;
use crate::rocks::{self, Rock};
use crate::{Fetched, Source};

/// Where the plugins will run.
pub trait Destination {
    /// Empty if they are unknown.
    fn kongs(&self) -> impl Future<Output = Result<Vec<KnownKong>, Fault>>;

    /// The installed plugins.
    fn plugins(&self) -> impl Future<Output = Result<Vec<PluginView>, Fault>>;

    /// The release that the catalogue has with this version.
    fn release(
        &self,
        plugin: &str,
        version: &str,
    ) -> impl Future<Output = Result<Option<Package>, Fault>>;

    /// Whether these dependencies may come from the public server. If not, the nodes must have them.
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
struct Wanted {
    /// One for each plugin.
    roots: Vec<Root>,
    given: Vec<(String, Provider)>,
    /// Plugin → version.
    releases: BTreeMap<String, String>,
    /// A source has Lua files beside its plugin, which may be copies of modules of Kong.
    has_modules: bool,
    /// The first dependency that cannot be read. It matters only if kctl resolves them.
    invalid: Option<Fault>,
}

impl Fetched {
    /// Adds to each of `plugins` the rocks that it needs.
    pub async fn add_dependencies(
        &mut self,
        plugins: &mut [Source],
        destination: &impl Destination,
    ) -> Result<Resolution, Fault> {
        let mut wanted = Wanted::default();
        plugins
            .iter()
            .for_each(|plugin| self.add_wanted(plugin, &mut wanted));

        // Errors of a plugin without libraries do not wait for the cluster.
        let has_libraries = wanted.has_modules
            || wanted
                .roots
                .iter()
                .any(|root| !root.requirements.is_empty());
        let known = if has_libraries {
            destination.kongs().await?
        } else {
            Vec::new()
        };
        plugins
            .iter_mut()
            .for_each(|plugin| plugin.options.load.kongs.clone_from(&known));
        let kongs = rocks_of(&known);

        let resolution = match self.may_resolve(&wanted, &kongs, destination)? {
            true => self.resolve(plugins, wanted, kongs, destination).await?,
            false => Resolution::default(),
        };
        self.check_lock_is_used()?;
        Ok(resolution)
    }

    async fn resolve(
        &mut self,
        plugins: &mut [Source],
        mut wanted: Wanted,
        kongs: Vec<KongRocks>,
        destination: &impl Destination,
    ) -> Result<Resolution, Fault> {
        wanted.invalid.take().map_or(Ok(()), Err)?;
        let is_replaced = |plugin: &PluginView| wanted.releases.contains_key(&plugin.name);
        let (replaced, installed): (Vec<_>, Vec<_>) = destination
            .plugins()
            .await?
            .into_iter()
            .partition(is_replaced);
        if self.catalog.lock.is_none() {
            self.origins
                .bind_libraries(&replaced, &mut self.catalog.servers)?;
        }
        let provided = self.provided(&kongs, &installed, &wanted);

        // The modules of the catalogue's releases with the wanted versions bind the solver. So a repeated install gives the same
        // release, even if a dependency has a newer version by then.
        let mut earlier = Vec::new();
        for (name, version) in &wanted.releases {
            earlier.extend(
                destination
                    .release(name, version)
                    .await?
                    .as_ref()
                    .map(OtherRelease::from),
            );
        }
        let mut releases = Releases::new(earlier, &installed);
        let solved = self.solve(&wanted.roots, &provided, &mut releases).await;
        let (solution, rocks) = solved.map_err(|fault| releases.advise(fault, &replaced))?;

        for (plugin, needed) in plugins.iter_mut().zip(&solution.needed) {
            for (rock, contents) in rocks
                .iter()
                .filter(|(rock, _)| needed.contains_key(&rock.entry.name))
            {
                plugin.libraries.push(rocks::origin(&rock.entry));
                plugin
                    .dependencies
                    .extend((!contents.modules.is_empty()).then(|| rock.path.clone()));
            }
            // An upgrade asks their servers in this order.
            plugin.libraries.sort_by_key(|library| {
                self.servers().all().position(|s| s.label == library.server)
            });
        }
        let left_out = rocks
            .iter()
            .map(|(rock, contents)| (rock.label(), contents.left_out.clone()));
        let left_out = left_out.filter(|(_, files)| !files.is_empty()).collect();
        self.rocks.extend(rocks.into_iter().map(|(rock, _)| rock));

        let needed: BTreeSet<&String> = solution.needed.iter().flat_map(BTreeMap::keys).collect();
        let packed = solution
            .versions
            .keys()
            .chain(wanted.given.iter().map(|(given, _)| given));
        let packed: BTreeSet<&str> = packed.map(|name| split_name(name).1).collect();
        let on_nodes = needed
            .into_iter()
            .filter(|name| !packed.contains(name.as_str()))
            .cloned()
            .collect();
        Ok(Resolution {
            roots: wanted.roots,
            kongs,
            provided,
            on_nodes,
            left_out,
        })
    }

    fn add_wanted(&self, plugin: &Source, wanted: &mut Wanted) {
        // Packing reports the errors of a source.
        let loaded = plugin
            .load_options()
            .ok()
            .map(|options| plugin.load(&options));
        let needs_build = matches!(&loaded, Some(Err(e)) if e.code == Code::ROCKSPEC_BUILD_TYPE);
        let loaded = loaded.and_then(Result::ok);

        let mut label = plugin.path.display().to_string();
        let mut dependencies = Vec::new();
        wanted.has_modules |= needs_build || !plugin.dependencies.is_empty();
        if let Some(loaded) = loaded {
            let package = loaded.package;
            wanted.has_modules |= !package.extras.is_empty() || !package.left_out.is_empty();
            label = format!("{} {}", package.plugin, package.version);
            dependencies = loaded.dependencies;
            wanted.given.push((
                rock::name(&package.plugin),
                Provider {
                    label: label.clone(),
                    version: None,
                },
            ));
            wanted.releases.insert(
                plugin
                    .options
                    .choice
                    .instance
                    .clone()
                    .unwrap_or(package.plugin.to_string()),
                package.version,
            );
        }

        // A directory may have the rockspecs of other plugins too, so there only packing knows the right one.
        let is_rock = plugin
            .path
            .extension()
            .is_some_and(|extension| extension == "rock");
        let own = Some(&plugin.path)
            .filter(|_| (is_rock || needs_build) && !self.options.load.ignore_rockspec);
        for path in own.into_iter().chain(&plugin.dependencies) {
            let Ok(info) = rocks::describe(path, self.catalog.lua()) else {
                continue;
            };
            if Some(path) == own {
                label = format!("{} {}", info.name, info.version);
                dependencies.clear();
            }
            dependencies.extend(info.dependencies);
            let provider = Provider {
                label: "the command".into(),
                version: RockVersion::parse(&info.version),
            };
            let fetched = self.rocks.iter().find(|rock| rock.path == *path);
            wanted.given.push((
                fetched.map_or(info.name, |rock| rock.entry.full_name()),
                provider,
            ));
        }

        let mut requirements = rocks::requirements(&label, &dependencies).unwrap_or_else(|fault| {
            wanted.invalid.get_or_insert(fault);
            Vec::new()
        });
        let is_own = |path: &Path| {
            path == plugin.path || plugin.dependencies.iter().any(|other| other == path)
        };
        requirements.extend(
            self.libraries
                .iter()
                .filter(|(before, _)| before.as_deref().is_some_and(is_own))
                .map(|(_, library)| library.clone()),
        );
        wanted.roots.push(Root {
            label,
            requirements,
        });
    }

    /// kctl resolves the dependencies of a local plugin only with a server that the user named, or with their consent: the nodes
    /// may have them already, and the public server may have a stranger's rock of that name.
    fn may_resolve(
        &mut self,
        wanted: &Wanted,
        kongs: &[KongRocks],
        destination: &impl Destination,
    ) -> Result<bool, Fault> {
        let required = || wanted.roots.iter().flat_map(|root| &root.requirements);
        if self.catalog.servers.is_named() || !self.lock.requested.is_empty() {
            return Ok(required().next().is_some() || wanted.invalid.is_some());
        }

        let provided = self.provided(kongs, &[], wanted);
        let missing = required().filter(|requirement| !provided.has(requirement));
        let missing = missing.map(Requirement::full_name).collect::<BTreeSet<_>>();
        if missing.is_empty() {
            return Ok(false);
        }

        let names: Vec<String> = missing.into_iter().collect();
        if destination.may_fetch(&names)? {
            return Ok(true);
        }
        self.lock
            .provided
            .extend(names.iter().map(|name| split_name(name).1.to_owned()));
        Ok(false)
    }

    fn provided(&self, kongs: &[KongRocks], installed: &[PluginView], wanted: &Wanted) -> Provided {
        let mut provided = Provided::by(kongs);
        for (plugin, origin) in installed
            .iter()
            .filter_map(|plugin| Some((plugin, plugin.origin.as_ref()?)))
        {
            let label = format!("the installed plugin {}", plugin.name);
            provided.set(
                &origin.rock,
                Provider {
                    label,
                    version: RockVersion::parse(&origin.version),
                },
            );
        }
        for (name, provider) in &wanted.given {
            provided.set(name, provider.clone());
        }
        for name in &self.lock.provided {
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

    /// Returns the solution, and each of its rocks with its modules.
    async fn solve(
        &mut self,
        roots: &[Root],
        provided: &Provided,
        releases: &mut Releases,
    ) -> Result<(Solution, Vec<(Rock, RockContents)>), Fault> {
        let locked = self.catalog.lock.iter().flat_map(|file| &file.lock.rocks);
        let locked = locked.map(|rock| rock.name.clone()).collect();
        let mut known = Knowledge {
            provided: provided.clone(),
            locked,
            ..Knowledge::default()
        };
        for root in roots {
            self.learn_versions(&root.requirements, &mut known).await?;
        }

        'solve: loop {
            let solution = match solve(roots, &known).map_err(|fault| self.blame(fault, &known))? {
                Step::Done(solution) => solution,
                Step::Fetch(Need { name, version }) => {
                    let requirements = self.catalog.fetch(&name, &version).await?.requirements()?;
                    self.learn_versions(&requirements, &mut known).await?;
                    known.rocks.insert((name, version), Ok(requirements));
                    continue;
                }
            };

            // Only the modules show whether a version fits the installed plugins.
            let mut rocks = Vec::new();
            for (name, version) in &solution.versions {
                let chain = solution
                    .needed
                    .iter()
                    .find_map(|needed| needed.get(split_name(name).1))
                    .unwrap_or(name);
                let rock = self.catalog.complete(name, version, chain).await?;
                let contents = rock.contents(self.catalog.lua())?;
                refuse_plugin(&rock, &contents, chain)?;
                if let Some(why) = releases.clash(&contents) {
                    known
                        .rocks
                        .insert((name.clone(), version.clone()), Err(why));
                    continue 'solve;
                }
                rocks.push((rock, contents));
            }
            return Ok((solution, rocks));
        }
    }

    async fn learn_versions(
        &mut self,
        requirements: &[Requirement],
        known: &mut Knowledge,
    ) -> Result<(), Fault> {
        for requirement in requirements {
            if !known.provided.has(requirement) {
                known.versions.insert(
                    requirement.full_name(),
                    self.catalog.versions(requirement).await?,
                );
            }
        }
        Ok(())
    }

    /// Names the lock, the dead server or the origin that may be the reason why there is no solution.
    fn blame(&self, fault: Fault, known: &Knowledge) -> Fault {
        match (&self.catalog.lock, self.catalog.servers.down()) {
            (Some(lock), _) if fault.code == Code::ROCK_NOT_FOUND => lock.mismatch(&fault.message),
            (Some(lock), _) => Fault {
                message: format!("with {}, {}", lock.label, fault.message),
                ..fault
            },
            (None, Some(down)) if fault.code == Code::ROCK_NOT_FOUND => Fault {
                message: format!("{}\n  and {}", fault.message, down.message),
                ..down.clone()
            },
            (None, _) if fault.code == Code::ROCK_NOT_FOUND => {
                let is_needed = |name: &&String| {
                    [' ', ',']
                        .iter()
                        .any(|end| fault.message.contains(&format!("needs {name}{end}")))
                };
                match known.versions.keys().find(is_needed) {
                    Some(name) => self
                        .catalog
                        .servers
                        .with_home(&Requirement::any(name), fault),
                    None => fault,
                }
            }
            (None, _) => fault,
        }
    }

    /// A release without a locked rock would have other bytes than the locked one. A bundle is meant for any Kong.
    fn check_lock_is_used(&self) -> Result<(), Fault> {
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
        Err(file.mismatch(&format!(
            "it has {name}, which this command does not need or finds on the nodes"
        )))
    }
}

/// The rocks of these Kongs; without any, those of the newest version.
fn rocks_of(kongs: &[KnownKong]) -> Vec<KongRocks> {
    let newest = [KnownKong::of_line(KnownKong::NEWEST)];
    let of = |kong: &KnownKong| KongRocks {
        version: kong.version.clone(),
        reported: kong.shipped.rocks.clone(),
    };
    if kongs.is_empty() { &newest } else { kongs }
        .iter()
        .map(of)
        .collect()
}

fn refuse_plugin(rock: &Rock, contents: &RockContents, chain: &str) -> Result<(), Fault> {
    let plugins = contents.plugins();
    let Some(plugin) = plugins.first() else {
        return Ok(());
    };
    let name = rock.entry.full_name();
    Err(Fault::new(Code::NOT_A_DEPENDENCY, format!("{chain} is the plugin {plugin}, not a library"))
        .hint(format!("name {name} in the command too, after the plugin that needs it; or add --provided {name} if it is installed")))
}
